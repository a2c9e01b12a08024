"""Simulates a browser for tests/cluster/oidc.rs: logs in as SUBJECT at URL and follows redirects.

Usage: oidc_browser.py CA_FILE URL SUBJECT
"""

import ssl
import sys
import urllib.parse
import urllib.request

ca_file, url, subject = sys.argv[1:]
form = urllib.parse.urlencode({"sub": subject}).encode()
context = ssl.create_default_context(cafile=ca_file)
with urllib.request.urlopen(urllib.request.Request(url, data=form), context=context) as page:
    print(page.geturl().split("?")[0])
