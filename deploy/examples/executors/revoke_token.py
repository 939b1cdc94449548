#!/usr/bin/env python3
"""Revokes an agent's token at an identity provider (RFC 7009), and asks whether it is still good (RFC 7662).

    acp service execute --node-dir fence-1 --command deploy/examples/executors/revoke_token.py --action terminate

Whoever gives an agent its refresh token also writes it to a file named like the agent in the directory TOKENS, with %2F
for each slash. The tokens of all agents below the target are revoked too. REVOKE_URL and INTROSPECT_URL are the
provider's addresses, CLIENT the name of this client, and SECRET_FILE has its secret.

Exit code 0: no token is good any more; 75: some still are; 1: all are, or nobody can tell. A provider says "revoked"
also of tokens that it does not know, so only the second answer counts. Access tokens that services check by themselves
stay good until they expire: keep their lives short.
"""

import base64
import json
import os
import sys
import urllib.parse
import urllib.request
from pathlib import Path


def ask(address, token):
    """POST a token to the provider, as this client; what it answers. Whatever goes wrong ends this as failed."""
    secret = Path(os.environ["SECRET_FILE"]).read_text().strip()
    who = base64.b64encode(f"{os.environ['CLIENT']}:{secret}".encode()).decode()
    data = urllib.parse.urlencode({"token": token, "token_type_hint": "refresh_token"}).encode()
    request = urllib.request.Request(address, data, {"Authorization": f"Basic {who}"})  # noqa: S310  # the operator's
    with urllib.request.urlopen(request, timeout=10) as answer:  # noqa: S310
        return answer.read()


target = json.load(sys.stdin)["target"]
files = {urllib.parse.unquote(file.name): file for file in Path(os.environ["TOKENS"]).iterdir() if file.is_file()}
names = [name for name in files if target in ("*", name) or name.startswith(f"{target}/")]
if not names and target != "*":
    sys.exit(f"there is no token of {target}")
good = []
for name in names:
    token = files[name].read_text().strip()
    ask(os.environ["REVOKE_URL"], token)
    if json.loads(ask(os.environ["INTROSPECT_URL"], token))["active"] is not False:
        good.append(name)
print(f"still good: {', '.join(good)}" if good else "revoked and checked")
if good:
    sys.exit(1 if len(good) == len(names) else 75)
