"""Real services for mail, backups and audit feeds, and the browser steps that set them up.

Each set_up_* function takes a Chromium in which an administrator is logged in. It fills in the form,
sees a test fail and then succeed, and saves. It returns True if the change waits.
"""

import base64
import hmac
import http.server
import os
import socketserver
import ssl
import threading

import rig
from cluster import free_port, spawn, wait_for, wait_for_port


class MailServer:
    """aiosmtpd, which writes each mail to its log."""

    def __init__(self, directory):
        port, self.log = free_port(), directory / "mail.log"
        self.url = f"smtp://127.0.0.1:{port}"
        spawn(self.log, rig.TOOLS / "python/bin/python3", "-u", "-m", "aiosmtpd", "-n", "-l", f"127.0.0.1:{port}")
        wait_for_port("127.0.0.1", port)


class ObjectStore:
    """MinIO with the bucket `backups`."""

    key_id, secret, location = "holdfast", "secret-of-the-object-store", "s3://backups/holdfast"

    def __init__(self, directory):
        port, self.bucket = free_port(), directory / "minio/backups"
        self.url = f"http://127.0.0.1:{port}"
        self.bucket.mkdir(parents=True)
        environment = {
            **os.environ,
            "HOME": str(directory),
            "MINIO_ROOT_USER": self.key_id,
            "MINIO_ROOT_PASSWORD": self.secret,
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",
        }
        spawn(
            directory / "minio.log",
            rig.TOOLS / "conda/bin/minio",
            "server",
            self.bucket.parent,
            "--address",
            f"127.0.0.1:{port}",
            env=environment,
        )
        wait_for("MinIO", lambda: "API: http" in (directory / "minio.log").read_text())


class Webhook:
    """A receiver that keeps the bodies with a valid signature. Its certificate is for localhost."""

    def __init__(self, ca, certificate, key):
        signing_key, bodies = os.urandom(32), []

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                body = self.rfile.read(int(self.headers["content-length"]))
                signed = f"{self.headers['webhook-id']}.{self.headers['webhook-timestamp']}.".encode() + body
                is_valid = (
                    self.headers["webhook-signature"]
                    == "v1," + base64.b64encode(hmac.digest(signing_key, signed, "sha256")).decode()
                )
                bodies.extend([body] * is_valid)
                self.send_response_only(200 if is_valid else 401)
                self.send_header("content-length", "0")
                self.end_headers()

        server, tls = (
            http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler),
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
        )
        tls.load_cert_chain(certificate, key)
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.url, self.ca, self.bodies = f"https://localhost:{server.server_port}/audit", ca, bodies
        self.secret = "whsec_" + base64.b64encode(signing_key).decode()


def fill(page, values):
    """Unfolds and fills in fields by the names of their settings. A path is chosen as a file."""
    for key, value in values.items():
        while page.run(
            "return !!document.querySelector(arguments[0])",
            folded := f"details:not([open]):has([name='{key}']) > summary",
        ):
            page.click(folded)
        if isinstance(value, os.PathLike):
            page.call(page.find(f".file:has([name='{key}']) [type=file]") + "/value", {"text": str(value)})
            wait_for("the file", lambda key=key: page.value(key))
        else:
            page.fill(**{key: value})


def press(page, button, values=None):
    """Fills in values, presses a button of the form, and waits for the result or the next page."""
    fill(page, values or {})
    page.run("window.isOld = true")
    # The button that tests the mail settings is labelled "Send a test mail".
    condition = "@name='test'" if button == "Test" else f"starts-with(., '{button}')"
    page.click(f"//form[@id='settings']//button[{condition}]")
    wait_for(button, lambda: page.run("return !document.querySelector('#progress')?.textContent"))
    page.run("window.isOld = false")
    page.wait_for_page()


def test(page, values=None):
    """Tests the form. If the test needs a login at the provider, that is the login of `root`."""
    press(page, "Test", values)
    if "Log in at the provider" in page.text():
        page.complete_test_login("root", "root")


def save(page, values=None):
    """Saves the form, and returns True if the change waits."""
    press(page, "Save", values)
    assert not page.run("return !!document.querySelector('#feedback .bad')"), page.text()
    return "not in force yet" in page.text()


def test_and_save(page, name, values, mistake, problem):
    """Tests with a mistake, corrects only that field, tests again, and saves."""
    page.open(f"/settings/{name}")
    press(page, "Test", {**values, **mistake})
    page.expect(problem)
    page.inspect(f"settings-{name}-test")
    test(page, {key: values[key] for key in mistake})
    page.expect("succeeded")
    return save(page)


def set_up_mail(page, server):
    values = {
        "mail.server": server.url,
        "mail.from": "Holdfast <holdfast@example.org>",
        "mail.addresses": "CORP = {name}@example.org",
        "mail.administrators": "ruth@example.org",
    }
    waits = test_and_save(
        page, "mail", values, {"mail.server": server.url + "?tls=required"}, "failed at “Encryption with STARTTLS”"
    )
    assert "Subject: Test mail from Holdfast" in server.log.read_text()
    return waits


def set_up_backups(page, store):
    values = {
        "backup.to": store.location,
        "backup.endpoint": store.url,
        "backup.access_key_id": store.key_id,
        "backup.secret_access_key": store.secret,
    }
    return test_and_save(page, "backups", values, {"backup.to": "s3://missing"}, "the bucket does not exist")


def set_up_webhook(page, receiver):
    values = {"audit.webhook": receiver.url, "audit.webhook_ca": receiver.ca, "audit.webhook_secret": receiver.secret}
    waits = test_and_save(page, "audit-feeds", values, {"audit.webhook_secret": "whsec_" + "A" * 32}, "returned 401")
    assert receiver.bodies[0] == b"[]" and (len(receiver.bodies) == 1 or not waits), receiver.bodies
    return waits


def set_up_login(page, issuer, ca):
    """Sets up rig.Provider."""
    values = {"oidc.issuer": issuer, "oidc.ca": ca, "portal.client_id": "holdfast", "portal.client_secret": rig.SECRET}
    return test_and_save(
        page, "login", values, {"portal.client_secret": "wrong"}, "does not accept the client ID or the secret"
    )


def back_up_now(page, store):
    """Stores a backup after the first scheduled one, and returns its name."""
    wait_for("the first backup", lambda: page.open("/settings/backups") or "Up to date" in page.text())
    newest = lambda: page.run(
        "return document.querySelector('[aria-label=\"List of backups\"] td:last-child').textContent.trim()"
    )
    before = newest()
    page.follow("Back up now")
    wait_for("the backup", lambda: newest() != before)
    assert (store.bucket / "holdfast" / newest()).exists()
    page.inspect("settings-backups")
    return newest()


def turn_off(page, subject, label):
    page.open(f"/settings/{subject}")
    page.click(f"//label[starts-with(., '{label}')]")
    return save(page)


def test_syslog(page):
    received = []
    with socketserver.TCPServer(
        ("127.0.0.1", 0), lambda stream, *_: received.append(stream.makefile().read())
    ) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        page.open("/settings/audit-feeds")
        press(page, "Test syslog", {"audit.syslog": f"tcp://127.0.0.1:{server.server_address[1]}"})
    page.expect("succeeded")
    assert received[0].endswith("has tested this connection."), received


def administrator_changes_settings(page, directory, cluster, service):
    """The part of tests/login/week, in standard mode, where only deletions wait."""
    store, receiver = ObjectStore(directory), Webhook(cluster.ca, cluster.certificate, cluster.key)
    mail = MailServer(directory)
    assert not any([set_up_mail(page, mail), set_up_backups(page, store), set_up_webhook(page, receiver)])
    wait_for("the mail about the changes", lambda: "sensitive changes were made" in mail.log.read_text())
    wait_for("audit records", lambda: len(receiver.bodies) > 1)
    back_up_now(page, store)
    press(page, "Test")
    page.expect("succeeded")
    press(page, "Test", {"backup.endpoint": "http://127.0.0.1:1"})
    page.expect("Secret access key: must be entered for this test")
    test_syslog(page)
    if isinstance(service, rig.Provider):
        set_up_login(page, service.issuer, cluster.ca)
    page.open("/settings/login")
    test(page, {} if isinstance(service, rig.Provider) else {"login_account": "root"})
    page.expect("succeeded", "Roles\nAdministrator")
    page.inspect("settings-login-result")
    page.open("/settings/retention")
    with page.other_tab("/settings/retention"):
        save(page, {"device.retire_after_days": 500})
    press(page, "Save", {"device.retire_after_days": 400})
    page.expect("nothing was saved", "500")
    page.inspect("settings-conflict")
    save(page)
    page.expect("The settings are saved")
    assert save(page, {"retention.audit_days": 365})
    page.expect("A change is waiting", "Ruth Otto")
    page.inspect("settings-pending")
    page.open("/home")
    page.inspect("home-with-deletions")
    page.follow("Cancel", row="365")
    page.submit()
    assert not turn_off(page, "audit-feeds", "Turn the webhook off")
    wait_for(
        "the announcement", lambda: any(f'"old_value":"{receiver.url}"'.encode() in body for body in receiver.bodies)
    )
    for path in "settings/self-service", "settings/portal", "settings":
        page.open(f"/{path}")
        page.inspect(path.replace("/", "-"))
    page.expect("Webhook\nOff", "Outgoing mail\nOn")
