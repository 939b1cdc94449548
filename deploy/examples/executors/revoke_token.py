#!/usr/bin/env python3
"""Revoke an agent's token at an identity provider (RFC 7009), and confirm the revocation (RFC 7662).

    acp service execute --node-dir fence-1 --command deploy/examples/executors/revoke_token.py --action terminate

Store each agent's refresh token in the directory TOKENS, in a file named after the agent with %2F for each slash. The
script also revokes the tokens of the target's sub-agents. REVOKE_URL and INTROSPECT_URL are the provider's endpoints,
CLIENT is the OAuth client ID, and SECRET_FILE contains the client secret.

The exit code is 0 if all tokens are inactive, 75 if some are still active, and 1 if all are active or the result is
unknown. A provider also reports success for unknown tokens, so the script relies only on introspection. Access tokens
that services validate locally stay valid until they expire, so keep their lifetime short.
"""

import base64
import json
import os
import sys
import urllib.parse
import urllib.request
from pathlib import Path


def post_token(address, token):
    """POST a token to the provider and return the response body. Any error fails the action."""
    secret = Path(os.environ["SECRET_FILE"]).read_text().strip()
    credentials = base64.b64encode(f"{os.environ['CLIENT']}:{secret}".encode()).decode()
    data = urllib.parse.urlencode({"token": token, "token_type_hint": "refresh_token"}).encode()
    request = urllib.request.Request(address, data, {"Authorization": f"Basic {credentials}"})  # noqa: S310  # trusted URL
    with urllib.request.urlopen(request, timeout=10) as response:  # noqa: S310
        return response.read()


target = json.load(sys.stdin)["target"]
files = {urllib.parse.unquote(file.name): file for file in Path(os.environ["TOKENS"]).iterdir() if file.is_file()}
names = [name for name in files if target in ("*", name) or name.startswith(f"{target}/")]
if not names and target != "*":
    sys.exit(f"no token file exists for {target}")
active = []
for name in names:
    token = files[name].read_text().strip()
    post_token(os.environ["REVOKE_URL"], token)
    if json.loads(post_token(os.environ["INTROSPECT_URL"], token))["active"] is not False:
        active.append(name)
print(f"still active: {', '.join(active)}" if active else "revoked and checked")
if active:
    sys.exit(1 if len(active) == len(names) else 75)
