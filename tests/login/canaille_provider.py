"""Canaille with its defaults, one client, and the people in people.json.

Usage: canaille_provider.py DIRECTORY PORT CERTIFICATE KEY REDIRECT_URI SECRET

Each password equals the account name.
"""

import json
import sys
from pathlib import Path

from canaille import create_app
from canaille.app import models
from canaille.backends import Backend

directory, port, certificate, key, redirect, secret = sys.argv[1:]
app = create_app(
    {
        "SECRET_KEY": "only for a test",
        "SERVER_NAME": f"localhost:{port}",
        "CANAILLE_SQL": {"DATABASE_URI": f"sqlite:///{directory}/canaille.db"},
    }
)
with app.app_context():
    backend, members = Backend.instance, {}
    with backend.session():
        for name, person in json.loads(Path(__file__).with_name("people.json").read_text()).items():
            user = models.User(
                user_name=name, formatted_name=person["name"], display_name=name, family_name=name, password=name
            )
            backend.save(user)
            for group in person["groups"]:
                members.setdefault(group, []).append(user)
        for group, users in members.items():
            backend.save(models.Group(display_name=group, members=users))
        client = models.Client(
            client_id="holdfast",
            client_name="Holdfast",
            client_secret=secret,
            redirect_uris=[redirect],
            grant_types=["authorization_code"],
            response_types=["code"],
            scope=["openid", "profile", "email", "groups"],
            token_endpoint_auth_method="client_secret_basic",
        )
        backend.save(client)
        client.audience = [client]
        backend.save(client)
app.run("127.0.0.1", int(port), ssl_context=(certificate, key), threaded=False)
