"""django-allauth as a provider, with one client and the people in people.json.

Usage: allauth_provider.py DIRECTORY PORT CERTIFICATE KEY REDIRECT_URI SECRET

Each password equals the account name. The signing key is DIRECTORY/signing.key.
"""

import json
import socketserver
import ssl
import sys
from pathlib import Path
from wsgiref import simple_server

import django
from django.conf import settings

directory, port, certificate, key, redirect, secret = sys.argv[1:]
settings.configure(
    SECRET_KEY="only for a test",
    ALLOWED_HOSTS=["localhost"],
    ROOT_URLCONF=__name__,
    STATIC_URL="/static/",
    INSTALLED_APPS=[
        "django.contrib.auth",
        "django.contrib.contenttypes",
        "django.contrib.sessions",
        "allauth",
        "allauth.account",
        "allauth.idp.oidc",
    ],
    MIDDLEWARE=[
        "django.middleware.common.CommonMiddleware",
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "allauth.account.middleware.AccountMiddleware",
    ],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{directory}/django.db"}},
    TEMPLATES=[
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "APP_DIRS": True,
            "OPTIONS": {"context_processors": ["django.template.context_processors.request"]},
        }
    ],
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    IDP_OIDC_PRIVATE_KEY=Path(directory, "signing.key").read_text(),
    IDP_OIDC_ADAPTER=f"{__name__}.Adapter",
)
django.setup()

from allauth.idp.oidc.adapter import DefaultOIDCAdapter
from allauth.idp.oidc.models import Client
from django.contrib.auth.models import User
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.urls import include, path

PEOPLE = json.loads(Path(__file__).with_name("people.json").read_text())


class Adapter(DefaultOIDCAdapter):
    def get_claims(self, purpose, user, *others, **options):
        return {**super().get_claims(purpose, user, *others, **options), "groups": PEOPLE[user.username]["groups"]}


class Server(socketserver.ThreadingMixIn, simple_server.WSGIServer):
    def setup_environ(self):
        super().setup_environ()
        self.base_environ["HTTPS"] = "on"


urlpatterns = [path("accounts/", include("allauth.urls")), path("", include("allauth.idp.urls"))]
call_command("migrate", verbosity=0)
for name, person in PEOPLE.items():
    User.objects.create_user(name, password=name, first_name=person["name"])
client = Client(id="holdfast", name="Holdfast", scopes="openid\nprofile\nemail", redirect_uris=redirect)
client.set_secret(secret)
client.save()
server = simple_server.make_server("127.0.0.1", int(port), get_wsgi_application(), Server)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(certificate, key)
server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
