"""Obtains a JWT access token for tests/cluster/logins/oidc.rs, as a program of SUBJECT would, and prints it.

Usage: oidc_browser.py CA_FILE ISSUER SUBJECT
"""

import base64
import hashlib
import http.client
import json
import secrets
import ssl
import sys
import urllib.parse

ca_file, issuer, subject = sys.argv[1:]


def post(path, fields):
    context = ssl.create_default_context(cafile=ca_file)
    connection = http.client.HTTPSConnection(issuer.removeprefix("https://"), context=context)
    headers = {"Content-Type": "application/x-www-form-urlencoded"}
    connection.request("POST", path, urllib.parse.urlencode(fields), headers)
    return connection.getresponse()


verifier = secrets.token_urlsafe(32)
challenge = base64.urlsafe_b64encode(hashlib.sha256(verifier.encode()).digest()).rstrip(b"=")
client = {"client_id": "program", "redirect_uri": "http://127.0.0.1/callback"}
request = {"response_type": "code", "scope": "openid", "state": "s", "nonce": verifier[:16]}
request.update(client, code_challenge=challenge, code_challenge_method="S256")
redirect = post(f"/oauth2/authorize?{urllib.parse.urlencode(request)}", {"sub": subject})
code = urllib.parse.parse_qs(urllib.parse.urlparse(redirect.headers["Location"]).query)["code"][0]
grant = {"grant_type": "authorization_code", "code": code, "code_verifier": verifier, **client}
print(json.load(post("/oauth2/token", grant))["access_token"], end="")
