"""oidc-provider-mock on loopback over TLS, for tests/cluster/logins/oidc.rs.

Usage: oidc_provider.py CERTIFICATE KEY AUDIENCE SUBJECT=GROUP,GROUP...

A group `and:N` expands to N groups with names in Entra ID's format, so that access tokens are as
long as Entra ID's.

Prints the port that it listens on, and serves until it is killed.

The library signs ID tokens, but its access tokens are opaque strings that only the provider can
look up. A resource server verifies signatures, so this script issues RFC 9068 access tokens through
the hook of the library's framework (OAUTH2_ACCESS_TOKEN_GENERATOR), signed with the provider's own
key. The library also ignores PKCE, so this script checks it before passing a request on.
"""

import base64
import hashlib
import logging
import sys
import time
import uuid

import flask
import oidc_provider_mock
import werkzeug.serving
from authlib import jose
from oidc_provider_mock import _app, _storage
from oidc_provider_mock._storage import storage

LIFETIME_S = 3600


def access_token(audience):
    def generate(client, grant_type, user, scope):
        now = int(time.time())
        key_id = storage.jwk.as_dict(is_private=False)["kid"]
        claims = {
            "iss": flask.request.host_url.rstrip("/"),
            "aud": audience,
            "sub": user.sub,
            "client_id": client.get_client_id(),
            "iat": now,
            # Longer than any server accepts, so the server must also check the token's age.
            "exp": now + LIFETIME_S,
            "jti": str(uuid.uuid4()),
            "groups": user.claims.get("groups", []),
        }
        header = {"alg": "RS256", "typ": "at+jwt", "kid": key_id}
        return jose.jwt.encode(header, claims, storage.jwk).decode()

    return generate


def check_pkce(app):
    challenges = set()

    @app.before_request
    def check():
        if flask.request.path == "/oauth2/authorize":
            asked = flask.request.args
            if asked.get("code_challenge_method") != "S256":
                flask.abort(400, "no PKCE by S256")
            if not asked.get("state") or not asked.get("nonce"):
                flask.abort(400, "no state or no nonce")
            challenges.add(asked["code_challenge"])
        if flask.request.path == "/oauth2/token":
            verifier = flask.request.form.get("code_verifier", "")
            digest = hashlib.sha256(verifier.encode()).digest()
            challenge = base64.urlsafe_b64encode(digest).rstrip(b"=").decode()
            if len(verifier) < 43 or challenge not in challenges:
                flask.abort(400, "the verifier is not that of the challenge")


def names(group):
    if group.startswith("and:"):
        return [str(uuid.uuid4()) for _ in range(int(group[4:]))]
    return [group] if group else []


def main():
    certificate, key, audience, *people = sys.argv[1:]
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    # A program on a user's machine is a public client and has no secret.
    _app.AuthorizationCodeGrant.TOKEN_ENDPOINT_AUTH_METHODS = ["none"]
    # The library omits auth_time, although the specification requires it in answer to max_age.
    _storage.AuthorizationCode.get_auth_time = lambda _: int(time.time())
    users = []
    for person in people:
        subject, _, groups = person.partition("=")
        claims = {"groups": [name for group in groups.split(",") for name in names(group)]}
        users.append(oidc_provider_mock.User(sub=subject, claims=claims))
    # The name of the package lets Flask find the templates of the login page.
    app = flask.Flask(oidc_provider_mock.__name__)
    app.secret_key = "only for a test"
    app.config["OAUTH2_ACCESS_TOKEN_GENERATOR"] = access_token(audience)
    check_pkce(app)
    oidc_provider_mock.init_app(app, require_nonce=True, user_claims=users)
    app.debug = False
    server = werkzeug.serving.make_server("localhost", 0, app.wsgi_app, threaded=True, ssl_context=(certificate, key))
    print(server.server_port, flush=True)
    server.serve_forever()


main()
