"""django-oauth-toolkit with OpenID Connect enabled, one client, and the people in people.json.

Usage: django_provider.py DIRECTORY PORT CERTIFICATE KEY REDIRECT_URI SECRET

Each password equals the account name. The signing key is DIRECTORY/signing.key.
"""

import json
import socketserver
import ssl
import sys
from pathlib import Path
from typing import ClassVar
from wsgiref import simple_server

import django
from django.conf import settings

directory, port, certificate, key, redirect, secret = sys.argv[1:]
LOGIN = '<form method="post">{% csrf_token %}{{ form }}<input type="hidden" name="next" value="{{ next }}"><button>Log in</button></form>'
LOADERS = [
    ("django.template.loaders.locmem.Loader", {"registration/login.html": LOGIN}),
    "django.template.loaders.app_directories.Loader",
]
settings.configure(
    SECRET_KEY="only for a test",
    ALLOWED_HOSTS=["localhost"],
    ROOT_URLCONF=__name__,
    STATIC_URL="/static/",
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions", "oauth2_provider"],
    MIDDLEWARE=[
        "django.middleware.common.CommonMiddleware",
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{directory}/django.db"}},
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates", "OPTIONS": {"loaders": LOADERS}}],
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    OAUTH2_PROVIDER={
        "OIDC_ENABLED": True,
        "OIDC_RSA_PRIVATE_KEY": Path(directory, "signing.key").read_text(),
        "SCOPES": {"openid": "OpenID Connect", "profile": "Name and groups"},
        "OAUTH2_VALIDATOR_CLASS": f"{__name__}.Validator",
    },
)
django.setup()

from django.contrib.auth.models import Group, User
from django.contrib.auth.views import LoginView
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.urls import include, path
from oauth2_provider.models import Application
from oauth2_provider.oauth2_validators import OAuth2Validator


class Validator(OAuth2Validator):
    oidc_claim_scope: ClassVar = {**OAuth2Validator.oidc_claim_scope, "groups": "profile"}

    def get_additional_claims(self, request):
        user = request.user
        groups = [group.name for group in user.groups.all()]
        return {"name": user.first_name, "preferred_username": user.username, "groups": groups}


class Server(socketserver.ThreadingMixIn, simple_server.WSGIServer):
    def setup_environ(self):
        super().setup_environ()
        self.base_environ["HTTPS"] = "on"


urlpatterns = [path("accounts/login/", LoginView.as_view()), path("o/", include("oauth2_provider.urls"))]
call_command("migrate", verbosity=0)
for name, person in json.loads(Path(__file__).with_name("people.json").read_text()).items():
    user = User.objects.create_user(name, password=name, first_name=person["name"])
    user.groups.set(Group.objects.get_or_create(name=group)[0] for group in person["groups"])
Application.objects.create(
    client_id="holdfast",
    client_secret=secret,
    client_type="confidential",
    authorization_grant_type="authorization-code",
    redirect_uris=redirect,
    algorithm="RS256",
)
server = simple_server.make_server("127.0.0.1", int(port), get_wsgi_application(), Server)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(certificate, key)
server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
