"""Debian's Glewlwyd with its defaults, one client, and the people in people.json."""

import json
import re
import shutil
import sqlite3
import subprocess
from pathlib import Path

from browser import Browser

# The values that the administration page proposes for a new OpenID Connect plugin.
PLUGIN_DEFAULTS = {
    "jwt-type": "rsa",
    "jwt-key-size": "256",
    "access-token-duration": 3600,
    "refresh-token-duration": 1209600,
    "code-duration": 600,
    "refresh-token-rolling": True,
    "auth-type-code-enabled": True,
    "auth-type-token-enabled": True,
    "auth-type-id-token-enabled": True,
    "auth-type-none-enabled": True,
    "auth-type-password-enabled": False,
    "auth-type-client-enabled": True,
    "auth-type-refresh-enabled": True,
    "pkce-allowed": False,
}


def install(directory, port, cluster):
    """Creates the configuration and the database as the package does, and returns the command."""
    prefix = Path(shutil.which("glewlwyd")).resolve().parents[1]
    database, config = directory / "glewlwyd.db", directory / "glewlwyd.conf"
    sqlite3.connect(database).executescript(
        (prefix / "share/dbconfig-common/data/glewlwyd/install/sqlite3").read_text()
    ).connection.close()
    text = (
        (prefix / "share/glewlwyd/templates/glewlwyd-debian.conf.properties")
        .read_text()
        .replace('"/usr/', f'"{prefix}/')
    )
    local = {
        "port": port,
        "bind_address": "127.0.0.1",
        "external_url": f"https://localhost:{port}",
        "log_mode": "console",
        "static_files_path": f"{prefix}/share/glewlwyd/webapp/",
        "use_secure_connection": True,
        "secure_connection_key_file": str(cluster.key),
        "secure_connection_pem_file": str(cluster.certificate),
    }
    text = re.sub(rf"(?m)^(@include|secure_connection_ca_file|{'|'.join(local)})\b.*", "", text)
    text += "".join(f"{name}={json.dumps(value)}\n" for name, value in local.items())
    config.write_text(f'{text}database = {{ type = "sqlite3"; path = "{database}"; }};\n')
    return "glewlwyd", f"--config-file={config}"


class Administrator:
    """Does what the administration pages do, through their API."""

    def __init__(self, url, cluster):
        self.url, self.browser = url, Browser(cluster)
        self.call("POST", "auth/", {"username": "admin", "password": "password"})

    def call(self, method, path, body=None):
        return self.browser.send_json(method, f"{self.url}/api/{path}", body)

    def register(self, people, redirect, secret):
        """Adds the people, the client and the plugin. Glewlwyd has no groups, so they are a property."""
        backend = self.call("GET", "mod/user/database")
        backend["parameters"]["data-format"]["groups"] = {"multiple": True, "read": True, "write": True}
        self.call("PUT", "mod/user/database", backend)
        self.call("PUT", "mod/user/database/reset")
        for name, person in people.items():
            self.call(
                "POST",
                "user/",
                {"username": name, "password": name, "scope": ["openid", "g_profile"], "enabled": True, **person},
            )
        self.call(
            "POST",
            "client/",
            {
                "client_id": "holdfast",
                "name": "Holdfast",
                "confidential": True,
                "enabled": True,
                "password": secret,
                "scope": [],
                "redirect_uri": [redirect],
                "authorization_type": ["code"],
                "token_endpoint_auth_method": ["client_secret_basic"],
            },
        )
        key = subprocess.run(["openssl", "genrsa", "2048"], capture_output=True, text=True, check=True).stdout
        public = subprocess.run(
            ["openssl", "rsa", "-pubout"], input=key, capture_output=True, text=True, check=True
        ).stdout
        claims = [
            {
                "name": name,
                "user-property": source,
                "type": "string",
                "mandatory": True,
                "on-demand": False,
                "scope": [],
            }
            for name, source in (("groups", "groups"), ("preferred_username", "username"))
        ]
        parameters = {
            **PLUGIN_DEFAULTS,
            "iss": f"{self.url}/api/oidc",
            "key": key,
            "cert": public,
            "name-claim": "mandatory",
            "claims": claims,
        }
        self.call(
            "POST", "mod/plugin/", {"module": "oidc", "name": "oidc", "display_name": "OIDC", "parameters": parameters}
        )

    def allow_pkce(self):
        plugin = self.call("GET", "mod/plugin/oidc")
        plugin["parameters"]["pkce-allowed"] = True
        self.call("PUT", "mod/plugin/oidc", plugin)
        self.call("PUT", "mod/plugin/oidc/reset")
