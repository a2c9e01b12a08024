#!/usr/bin/env bash
# django-allauth 65 as an OpenID provider shows its consent page at every authorization request, although the person has just granted the same
# scopes. It does know the grant: with prompt=none, it returns a code at once. It derives that from the tokens that are still valid, so
# prompt=none fails between the consent and the redemption of its code.
#
# Seen: before the redemption, prompt=none: consent_required. Afterwards, without prompt: consent page; prompt=none: code.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --no-compile --disable-pip-version-check 'django-allauth[idp-oidc]==65.23.4' django==5.2.20 oauthlib==4.0.1
cd "$dir"
openssl genrsa -out key 2048
venv/bin/python - <<'PYTHON'
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import django
from django.conf import settings

settings.configure(
    SECRET_KEY="x", ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, STATIC_URL="/", IDP_OIDC_PRIVATE_KEY=Path("key").read_text(),
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions", "allauth", "allauth.account", "allauth.idp.oidc"],
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware", "django.contrib.auth.middleware.AuthenticationMiddleware", "allauth.account.middleware.AccountMiddleware"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}])
django.setup()
from allauth.idp.oidc.models import Client
from django import test
from django.contrib.auth.models import User
from django.core.management import call_command
from django.urls import include, path

urlpatterns = [path("", include("allauth.idp.urls"))]
call_command("migrate", verbosity=0)
client, browser = Client(id="c", scopes="openid", redirect_uris="https://client.test/"), test.Client()
client.set_secret("s")
client.save()
browser.force_login(User.objects.create_user("alice"))
own, url = {"client_id": "c", "redirect_uri": client.redirect_uris}, "/identity/o/authorize"
ask = lambda **more: browser.get(url, {**own, "response_type": "code", "scope": "openid", **more})
query = lambda page: dict(parse_qsl(urlsplit(page["location"]).query))
result = lambda page: "consent page" if page.status_code == 200 else query(page).get("error", "code")

granted = browser.post(url, {"request": ask().context_data["form"].initial["request"], "scopes": "openid", "action": "grant"})
seen = [result(ask(prompt="none"))]
assert "id_token" in browser.post("/identity/o/api/token", {**own, **query(granted), "client_secret": "s", "grant_type": "authorization_code"}).json()
seen += [result(ask()), result(ask(prompt="none"))]
print(seen)
assert seen == ["consent_required", "consent page", "code"]
PYTHON
