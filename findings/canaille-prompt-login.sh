#!/usr/bin/env bash
# Canaille 0.3.6 lists `login` in prompt_values_supported, but a request with prompt=login never ends for a client that needs consent: the
# password page and the consent page keep returning. It remembers when it first saw the request by its URL, and the consent form's fields are
# added to that URL, so each consent is a new request that is younger than the password. With max_age alone, the login ends.
#
# Seen: max_age=300: password, consent, code. prompt=login: password, consent, password, password, consent, password, and no code.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --no-compile --disable-pip-version-check 'canaille[front,oidc,sqlite]==0.3.6' authlib==1.10.0
cd "$dir"
venv/bin/python -W ignore - 2>log <<'PYTHON' || { tail log; exit 1; }
import html
import re

from canaille import create_app
from canaille.app import models
from canaille.backends import Backend

BACK = "https://client.test/back"
app = create_app({"SECRET_KEY": "x", "SERVER_NAME": "idp.test", "PREFERRED_URL_SCHEME": "https"})
with app.app_context(), Backend.instance.session():
    for name in "alice", "bob":
        Backend.instance.save(models.User(user_name=name, formatted_name=name, family_name=name, password=name))
    Backend.instance.save(models.Client(client_id="c", client_name="c", client_secret="s", redirect_uris=[BACK], scope=["openid"],
                                        grant_types=["authorization_code"], response_types=["code"]))


def pages(name, parameter):
    browser, seen = app.test_client(), []
    url = f"/oauth/authorize?response_type=code&client_id=c&redirect_uri={BACK}&scope=openid&nonce=n&code_challenge={'a' * 43}&{parameter}"
    page = browser.get(url)
    while len(seen) < 6:
        if page.location:
            if page.location.startswith(f"{BACK}?code="):
                return [*seen, "code"]
            page = browser.get(url := page.location)
            continue
        token = re.search(r'name="csrf_token"[^>]*value="([^"]+)"', page.text)[1]
        step = "consent" if 'value="accept"' in page.text else "password" if 'type="password"' in page.text else None
        seen += [step] if step else []
        action = re.search(r'<form[^>]*action="([^"]+)"', page.text)
        url = html.unescape(action[1]) if action else url
        typed = {"consent": {"answer": "accept"}, "password": {"password": name}, None: {"login": name}}[step]
        page = browser.post(url, data={"csrf_token": token, **typed}, headers={"Referer": "https://idp.test/"})
    return seen


with_max_age, with_prompt = pages("alice", "max_age=300"), pages("bob", "prompt=login")
print("max_age=300:", *with_max_age)
print("prompt=login:", *with_prompt)
assert with_max_age == ["password", "consent", "code"] and "code" not in with_prompt and with_prompt.count("consent") >= 2
PYTHON
