"""Drives Chromium through chromedriver, for tests/login/week and tests/cluster/installation/install/manual.py."""

import base64
import contextlib
import json
import os
import re
import urllib.error
import urllib.request

import rig
from cluster import free_port, spawn, wait_for, wait_for_port

LAPTOP, PHONE = (1366, 768), (360, 740)
MAX_PAGE_BYTES = 100_000
# Commands, permanent identities, error codes within a text, paths of the manual, and unformatted times.
INTERNAL = re.compile(
    r"holdfast [a-z]+ |`| --[a-z]|\b(?:oidc|operator|node|agent|docs)/\S+|\b[A-Z]+_[A-Z_]+\b|Log Index|\d-\d\dT\d\d:"
)
AXE = rig.TOOLS / "npm/node_modules/axe-core/axe.min.js"


class Chromium:
    def __init__(self, directory, url, screenshots):
        self.url, self.screenshots, self.findings = url, screenshots, []
        if screenshots:
            screenshots.mkdir(parents=True, exist_ok=True)
        port, self.downloads = free_port(), directory / "downloads"
        spawn(directory / "chromedriver.log", "chromedriver", f"--port={port}")
        wait_for_port("127.0.0.1", port)
        self.base = f"http://127.0.0.1:{port}/session"
        flags = [
            "--headless",
            "--hide-scrollbars",
            "--no-proxy-server",
            "--disable-background-networking",
            f"--user-data-dir={directory}/chromium",
        ]
        options = {
            "args": flags + ["--no-sandbox"] * (os.geteuid() == 0),
            "prefs": {"download.default_directory": str(self.downloads)},
        }
        wanted = {"acceptInsecureCerts": True, "goog:chromeOptions": options, "timeouts": {"script": 120_000}}
        self.base += "/" + self.call("", {"capabilities": {"alwaysMatch": wanted}})["sessionId"]
        self.resize(*LAPTOP)

    def call(self, path, body=None, method=None):
        request = urllib.request.Request(
            self.base + path, body if body is None else json.dumps(body).encode(), method=method
        )
        try:
            return json.load(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request))["value"]
        except urllib.error.HTTPError as error:
            raise OSError(f"{path} {str(body)[:200]}: {error.read()[:300]}") from None

    def devtools(self, command, **parameters):
        return self.call("/goog/cdp/execute", {"cmd": command, "params": parameters})

    def run(self, script, *arguments):
        return self.call("/execute/sync", {"script": script, "args": arguments})

    def resize(self, width, height):
        self.devtools(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False
        )

    def prefer(self, language):
        self.devtools(
            "Emulation.setUserAgentOverride", userAgent=self.run("return navigator.userAgent"), acceptLanguage=language
        )

    def open(self, path):
        self.call("/url", {"url": self.url + path})
        self.wait_for_page()

    def back(self):
        self.run("window.isOld = true")
        self.call("/back", {})
        self.wait_for_page()

    @contextlib.contextmanager
    def other_tab(self, path):
        """Opens a page in a second tab, and returns to the first tab afterwards."""
        first = self.call("/window")
        self.call("/window", {"handle": self.call("/window/new", {})["handle"]})
        self.open(path)
        yield
        self.call("/window", method="DELETE")
        self.call("/window", {"handle": first})

    def wait_for_page(self):
        """Waits for a new page. On a busy machine that can be the retry page, which is followed."""
        script = """const retry = document.querySelector('#retry-by-hand:not([hidden]) :is(a, button)');
            if (retry && performance.now() > 3000) retry.click();
            return !window.isOld && document.readyState == 'complete' && !document.querySelector('#retry')"""
        wait_for("the next page", lambda: self.run(script))

    def find(self, selector):
        found = self.call(
            "/element", {"using": "xpath" if selector.startswith(("/", "(")) else "css selector", "value": selector}
        )
        return f"/element/{next(iter(found.values()))}"

    def click(self, selector):
        self.call(self.find(selector) + "/click", {})

    def leave_by(self, selector):
        """Clicks an element, and waits for the next page."""
        self.run("window.isOld = true")
        self.click(selector)
        self.wait_for_page()

    def follow(self, text, row=""):
        """Clicks the link or button that starts with this text, in the row that contains `row`."""
        within = f"//tr[contains(., '{row}')]" if row else "//main"
        self.leave_by(f"{within}//*[self::a or self::button][starts-with(normalize-space(), '{text}')]")

    def fill(self, **values):
        for name, value in values.items():
            selector = f"main [name='{name}']:not([type=hidden])"
            if self.run("return !!document.querySelector(arguments[0])", f".ticks [name='{name}']"):
                self.click(f"{selector}[value='{value}']:not(:checked), .ticks:has([value='{value}']:checked) legend")
            elif self.call(self.find(selector) + "/name") == "select":
                self.click(f"{selector} [value='{value}']")
            else:
                self.call(self.find(selector) + "/clear", {})
                self.call(self.find(selector) + "/value", {"text": str(value)})

    def submit(self, **values):
        self.fill(**values)
        self.leave_by("(//main//form[not(@class='selection')]//button)[last()]")

    def value(self, name):
        return self.call(self.find(f"main [name='{name}']:not([type=hidden])") + "/property/value")

    def text(self):
        return self.run("return document.body.innerText")

    def expect(self, *texts):
        shown = self.text()
        assert all(text in shown for text in texts), f"{texts} at {self.call('/url')}:\n{shown}"

    def log_in(self, name, password, path="/"):
        self.devtools("Network.clearBrowserCookies")
        self.open(path)
        self.complete_login(name, password)

    def complete_login(self, name, password):
        while not self.run("return !!document.querySelector('[action=\"/logout\"]')"):
            form = wait_for("the next page of the login", lambda: self.run("return document.forms[0]?.outerHTML"))
            if 'action="/logout"' in form:
                continue
            if 'type="password"' in form:
                # A provider that knows the person already asks only for the password.
                self.run(
                    "for (const field of document.querySelectorAll('[name=login], [name=name]')) field.value = arguments[0]",
                    name,
                )
                self.call(self.find("[type=password]") + "/value", {"text": password})
            self.leave_by("form button")

    def complete_test_login(self, name, password):
        """Logs in at the provider in the tab that a test offers, and waits for the test's result."""
        first = self.call("/window")
        others = lambda: set(self.call("/window/handles")) - {first}
        self.click("#test-login")
        self.call("/window", {"handle": wait_for("the new tab", others).pop()})
        script = """const form = document.readyState == 'complete' && !window.isOld && document.forms[0];
            if (!form) return;
            for (const field of form.querySelectorAll('[name=login], [type=password]')) field.value = arguments[+(field.type == 'password')];
            window.isOld = true;
            form.querySelector('button').click()"""
        wait_for("the tab to close", lambda: not others() or self.run(script, name, password))
        self.call("/window", {"handle": first})
        wait_for("the result", lambda: self.run("return !document.querySelector('#test-login')"))

    def inspect(self, name):
        """Saves screenshots for a laptop and a phone, and collects what is wrong with the page."""
        # Each submission of a form of settings fetches a page of its own.
        size = self.run(
            "return performance.getEntries().filter((entry) => entry.initiatorType != 'fetch').reduce((sum, entry) => sum + (entry.encodedBodySize ?? 0), 0)"
        )
        found = [f"{size} bytes"] * (size >= MAX_PAGE_BYTES)
        # Signed statements and the errors of a pasted file quote their source exactly.
        if not self.run("return !!document.querySelector('pre, textarea[aria-invalid]')"):
            found += [
                f"shows {text}"
                for text in sorted(set(INTERNAL.findall(re.sub(r"(?m)^(Error code: )?[A-Z_]+$", "", self.text()))))
            ]
        self.run(AXE.read_text())
        for suffix, screen in ("-phone", PHONE), ("", LAPTOP):
            self.resize(*screen)
            if self.screenshots:
                (self.screenshots / f"{name}{suffix}.png").write_bytes(base64.b64decode(self.call("/screenshot")))
            if self.run("return document.documentElement.scrollWidth > document.documentElement.clientWidth"):
                found.append(f"wider than {screen[0]} pixels")
            found += self.run(
                "return axe.run({resultTypes: ['violations']}).then((all) => all.violations.map((one) => one.id + ': ' + one.nodes[0].html))"
            )
        self.findings += [f"{name}: {one}" for one in found]
        print("FAILED:" if found else "ok:", name, size, "bytes", *found, flush=True)
