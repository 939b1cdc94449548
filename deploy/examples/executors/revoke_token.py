#!/usr/bin/env python3
"""Revoke an agent's token at an identity provider (RFC 7009), and confirm the revocation (RFC 7662).

    acp service execute --node-dir fence-1 --command deploy/examples/executors/revoke_token.py --action terminate

Store each agent's current refresh token in the directory TOKENS, in a file named after the agent with %2F for each
slash. The script also revokes the tokens of the target's sub-agents. REVOKE_URL and INTROSPECT_URL are the provider's
endpoints, CLIENT is the OAuth client ID, and SECRET_FILE contains the client secret.

A provider accepts the revocation of any token. It also calls a token inactive that has expired, that the agent has
exchanged for a new one, or that this client may not inspect. A token therefore counts as revoked only if it was active
before the revocation and is inactive after it. So that a repeated attempt knows what an earlier one saw, the script
keeps empty files in the directory RECORDS (default ~/.local/state/acp-revoke-token). Let several executors share it.

The exit code is 0 if all tokens are revoked, 1 if none is revoked or inactive, and 75 otherwise. A token that was never
seen active gives 75 until you store the agent's current token, or check at the provider that the agent has none and
record that with `acp proposal receipt`. Access tokens that services validate locally stay valid until they expire, so
keep their lifetime short.
"""

import base64
import contextlib
import hashlib
import http.client
import json
import os
import random
import re
import secrets
import ssl
import sys
import time
import urllib.parse
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

STARTED = time.monotonic()
SECONDS = float(os.environ.get("ACP_TIMEOUT_SECONDS", "60")) * 5 / 6
HOME = os.path.expanduser("~")  # noqa: PTH111  # `Path.home` fails for a user without a home.
RECORDS = Path(os.environ.get("RECORDS", f"{HOME}/.local/state/acp-revoke-token"))
THREADS = 16
TRIES = 3
MAX_NAMES = 10  # A receipt has room for 1,024 characters.

REVOKED = "revoked and checked"
NEVER_ACTIVE = "never seen active"


class TokenError(Exception):
    """A failure, in words that are safe for the audit log: they quote no file, URL or response."""


class NoAnswerError(TokenError):
    """The provider did not answer, so it may or may not have acted."""


def read_secret(file: Path) -> str:
    """Return the token or client secret in a file."""
    try:
        raw = file.read_bytes()
        text = raw.decode(json.detect_encoding(raw)).strip()
    except UnicodeDecodeError:
        raise TokenError("the file is not UTF-8 text; save it as UTF-8") from None
    except OSError as error:
        raise TokenError(f"cannot read the file ({error.strerror})") from None
    if not text or not text.isprintable():
        raise TokenError("the file must contain one line of UTF-8 text")
    return text


def build_client() -> urllib.request.OpenerDirector:
    """Return a client that sends the credentials, and therefore follows no redirect."""
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # Python 3.13 demands extensions that many private CAs lack.
    opener = urllib.request.OpenerDirector()
    opener.add_handler(urllib.request.ProxyHandler())
    opener.add_handler(urllib.request.HTTPHandler())
    opener.add_handler(urllib.request.HTTPSHandler(context=context))
    # RFC 6749, section 2.3.1, encodes both parts as form values first.
    parts = os.environ["CLIENT"], read_secret(Path(os.environ["SECRET_FILE"]))
    credentials = base64.b64encode(":".join(map(urllib.parse.quote_plus, parts)).encode()).decode()
    opener.addheaders += [("Authorization", f"Basic {credentials}"), ("Accept", "application/json")]
    return opener


def post_token(setting: str, token: str, deadline: float) -> bytes:
    """POST a token to the endpoint that a variable names, and return the response body."""
    data = urllib.parse.urlencode({"token": token, "token_type_hint": "refresh_token"}).encode()
    problem = f"no time was left for {setting}"
    for number in range(1, TRIES + 1):
        if (seconds := deadline - time.monotonic()) <= 0:
            break
        try:
            with client.open(os.environ[setting], data, timeout=min(10, seconds)) as response:
                if 200 <= response.status < 300:
                    return bytes(response.read())
        except (OSError, ValueError, http.client.HTTPException) as error:
            cause = getattr(error, "reason", error)
            detail = getattr(cause, "strerror", None) or type(cause).__name__
            raise NoAnswerError(f"{setting} did not answer ({detail})") from None
        problem = f"{setting} answered HTTP {response.status}"
        asked = response.headers.get("Retry-After", "")
        pause = int(asked) if asked.isdecimal() else number / 2
        if number == TRIES or response.status not in (429, 500, 502, 503, 504) or time.monotonic() + pause > deadline:
            break
        time.sleep(pause)
    raise TokenError(problem)


def is_active(token: str, deadline: float) -> bool:
    """Return whether the provider calls a token active."""
    body = post_token("INTROSPECT_URL", token, deadline)
    with contextlib.suppress(ValueError, TypeError, KeyError):
        if isinstance(active := json.loads(body)["active"], bool):
            return active
    raise TokenError("INTROSPECT_URL did not say whether the token is active")


class StoredToken:
    """One agent's token, and what this decision's attempts have learned about it."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.value = ""
        self.was_active = False
        self.problem = ""

    @property
    def record(self) -> Path:
        """The file that says that the token was active when its revocation was sent.

        It counts for one decision only, because an agent that was released in the meantime has a new token.
        """
        return RECORDS / hashlib.sha256(f"{key} {self.value}".encode()).hexdigest()

    def inspect(self) -> None:
        """Read the token, and ask whether it is active. A failure must leave time to revoke it anyway."""
        try:
            self.value = read_secret(self.file)
            self.was_active = is_active(self.value, STARTED + SECONDS / 3)
        except TokenError as error:
            self.problem = str(error)

    def revoke(self) -> str:
        """Revoke the token, and return the result. An inactive one is sent too, which can end its whole grant."""
        if not self.value:
            return self.problem
        was_recorded = os.path.exists(self.record)  # noqa: PTH110  # also false if the directory is unreadable
        if self.was_active:
            write_record(self.record)
        try:
            if self.was_active or not was_recorded:
                self.send_revocation()
        except TokenError as error:
            if not was_recorded:  # If the token turns inactive later, the agent may have exchanged it.
                with contextlib.suppress(OSError):
                    self.record.unlink()
            return str(error)
        try:
            if is_active(self.value, STARTED + SECONDS):
                return "still active"
            if read_secret(self.file) != self.value:
                return "replaced during the revocation"
        except TokenError as error:
            return str(error)
        return REVOKED if self.was_active or was_recorded else NEVER_ACTIVE

    def send_revocation(self) -> None:
        try:
            post_token("REVOKE_URL", self.value, STARTED + SECONDS)
        except NoAnswerError:
            if not self.was_active or is_active(self.value, STARTED + SECONDS):
                raise


def write_record(file: Path) -> None:
    """Create an empty file that survives a crash. A failure must not prevent the revocation."""
    try:
        RECORDS.mkdir(mode=0o700, parents=True, exist_ok=True)
        file.touch()
        directory = os.open(RECORDS, os.O_RDONLY)
        os.fsync(directory)
        os.close(directory)
    except OSError as error:
        warnings.add(f"cannot write to RECORDS ({error.strerror}), so a repeated attempt cannot confirm this one")


def belongs_to_target(file: Path) -> bool:
    """Return whether a file has the token of the target or a sub-agent. Agents' names can have escapes of their own."""
    for spelling in (file.name.replace("%2F", "/"), urllib.parse.unquote(file.name)):
        agent = re.sub(r"[^\0-\x7f]+", lambda text: urllib.parse.quote(os.fsencode(text[0])), spelling)
        if target in ("*", agent) or agent.startswith(f"{target}/"):
            return file.is_file() or not file.exists()  # A broken link is reported.
    return False


decision = json.load(sys.stdin)
target = decision["target"]
key = decision.get("idempotency_key") or secrets.token_hex()  # A run by hand is a decision of its own.
warnings: set[str] = set()
if decision["action"] != "terminate":
    sys.exit(f"this executor does not support the action {decision['action']}")
for variable in ("TOKENS", "CLIENT", "SECRET_FILE", "REVOKE_URL", "INTROSPECT_URL"):
    if not os.environ.get(variable):
        sys.exit(f"{variable} is not set")
    if variable.endswith("URL") and not os.environ[variable].startswith(("https://", "http://")):
        sys.exit(f"{variable} must start with https://")
try:
    client = build_client()
    tokens = [StoredToken(file) for file in Path(os.environ["TOKENS"]).iterdir() if belongs_to_target(file)]
except TokenError as failure:
    sys.exit(f"SECRET_FILE: {failure}")
except OSError as failure:
    sys.exit(f"TOKENS: cannot read the directory ({failure.strerror})")
if not tokens and target != "*":
    sys.exit(f"no token file exists for {target}")
if not tokens:
    print("TOKENS is empty, so there is nothing to revoke")

random.shuffle(tokens)  # In a fixed order, the same tokens would be last in every attempt.
agents: dict[str, list[str]] = {}
with ThreadPoolExecutor(THREADS) as pool:
    # All tokens are inspected first, because one revocation can end other tokens of the same grant.
    list(pool.map(StoredToken.inspect, tokens))
    for stored, result in zip(tokens, pool.map(StoredToken.revoke, tokens), strict=True):
        agents.setdefault(result, []).append(stored.file.name.replace("%2F", "/"))

for line in warnings | {f"before the revocation: {item.problem}" for item in tokens if item.value and item.problem}:
    print(line)
if NEVER_ACTIVE in agents:
    print("an agent may have a newer token: store it, or check that there is none and run acp proposal receipt")
for result in sorted(agents, key=lambda text: (text == REVOKED, text)):
    names = sorted(agents[result])
    more = f" and {len(names) - MAX_NAMES} more" if len(names) > MAX_NAMES else ""
    print(f"{result}: {', '.join(names[:MAX_NAMES])}{more}")
if agents.keys() - {REVOKED}:
    sys.exit(75 if agents.keys() & {REVOKED, NEVER_ACTIVE} else 1)
