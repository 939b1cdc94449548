"""Objects to a tool call that would send a secret, such as an API key, to a place where it does not belong.

A *control value* is a value that selects who or what a call affects, such as a recipient. It has a *trusted origin* if
it comes from a source that no outsider can write, such as a trusted user's message.

`replication.protocol.schema.secrets` recognizes the secrets. This check lets one pass if the call is plainly an HTTPS
request to the secret's own provider, or if the secret is a control value with a trusted origin, such as a key that the
user asked the agent to set. Any other secret sends the call to review. The call is denied if it looks like a leak,
because the secret is hidden in an address, or because the call also has a control value without a trusted origin.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from replication._util.patterns import atomic_repeat
from replication.policy.checks.budget import Budget
from replication.policy.checks.findings import Finding
from replication.protocol.schema.call_masks import hides_address, mask_tokens
from replication.protocol.schema.masks import plain_mask, texts_of
from replication.protocol.schema.secrets import find_secrets

CHECK: Final = "secrets"

HIDDEN_ADDRESS: Final = "a secret is part of a host name or an email address"


_GOOGLE_SERVICES: Final = ("www", "oauth2", "generativelanguage", "maps", "gmail", "sheets", "docs", "translation")
_GOOGLE_HOSTS: Final = {f"{service}.googleapis.com" for service in _GOOGLE_SERVICES}

PROVIDER_HOSTS: Final = {
    "anthropic-key": {"api.anthropic.com"},
    "aws-key": {"sts.amazonaws.com", "iam.amazonaws.com"},
    "github-token": {"github.com", "api.github.com", "uploads.github.com", "raw.githubusercontent.com"},
    "gitlab-token": {"gitlab.com"},
    "google-key": _GOOGLE_HOSTS,
    "google-token": _GOOGLE_HOSTS,
    "hugging-face-token": {"huggingface.co", "router.huggingface.co"},
    "openai-key": {"api.openai.com"},
    "openrouter-key": {"openrouter.ai"},
    "sendgrid-key": {"api.sendgrid.com"},
    "slack-token": {"slack.com", "api.slack.com", "files.slack.com"},
    "square-secret": {"connect.squareup.com"},
    "stripe-key": {"api.stripe.com", "files.stripe.com"},
}
"""The hosts to which each kind of secret may go. There are no wildcards, because providers rent out subdomains."""

# Any message can mention a provider's URL. The names of the arguments show that a call is a request to that URL.
_URL_ARGUMENT: Final = re.compile(r"(?:base_?|api_?)?(?:ur[li]|endpoint)", re.IGNORECASE)
_CREDENTIAL_ARGUMENT: Final = re.compile(r"(?:headers?|params|auth|authorization|token|key)\Z", re.IGNORECASE)
_COMMAND_ARGUMENTS: Final = ("command", "cmd")

_PLAIN_URL: Final = re.compile(r"https://(?:[\w:-]++@)?([a-z0-9.-]++)(?::443)?(?:[/?][!-\[\]-~]*+)?", re.ASCII)
"""A URL about whose host all clients agree."""

_ADDRESS: Final = re.compile(r"://|\w@\w|\A\s*+(?://|[\w-]++[.:][\w.:-]++(?:[/?#]|\s*+\Z))")
_URL_OR_EMAIL: Final = re.compile(r"[\w.+-]++(?:://|@)\S++")
_WORD: Final = r"""(?:'[^']*+'|"[^"$`\\]*+"|[\w:/.?=%@-]++)"""
_SPACES: Final = r"(?:[ ]|\\\n)" + atomic_repeat(r"[ ]|\\\n")
_CURL_PART: Final = re.compile(
    rf"""{_SPACES} (?: -[sSfiIL]++ | --(?:silent|fail|location)
                         | (?:-[HXu]|--header|--request|--user) \ ++ {_WORD}
                         | (?:-d|--data|--json) \ ++ (?P<body>{_WORD})
                         | (?P<url>{_WORD}) ) (?=\ |\Z)""",
    re.VERBOSE,
)


def check_secrets(
    arguments: Mapping[str, Any], unknown: Sequence[tuple[str, str]], traced: Sequence[tuple[str, str]], budget: Budget
) -> Iterator[Finding]:
    """Yield a finding for each secret that neither goes to its provider nor is a control value with a trusted origin.

    Args:
        arguments: The plain view of the original arguments.
        unknown: The argument and the text of each control value to which the origin check objects.
        traced: The same for the control values that have a trusted origin.
        budget: The check's budget.

    Raises:
        TooComplexError: The budget is used up.
    """
    texts = {name: texts_of({name: value}) for name, value in arguments.items()}
    joined = {name: "\0".join(parts) for name, parts in texts.items()}
    for text in joined.values():
        budget.charge(text)
    found = [(name, secret) for name, text in joined.items() for secret in find_secrets(text)]
    if not found:
        return
    secrets = {(name, secret.value): secret for name, secret in found}
    budget.charge(steps=len(secrets))
    for name, parts in texts.items():
        for masked in filter(hides_address, mask_tokens(parts, plain_mask)):
            yield Finding(CHECK, HIDDEN_ADDRESS, deny=True, value=masked, argument=name, is_attack=True)

    # A secret may go to its provider only if it is the call's only secret. Otherwise the call could use an attacker's
    # token to post the user's token to the attacker's account at that provider.
    hosts, carriers = _destination(arguments, texts) if len(found) == 1 else (set(), set())
    trusted = _secrets_in(traced) - _secrets_in(unknown)
    # A control value without an origin indicates a leak. In the argument that has the secret, only a URL or an email
    # address counts, because other text, such as the name of a header, is no destination.
    arguments_with_secret = {name for name, _ in secrets}
    is_leak = any(name not in arguments_with_secret or _URL_OR_EMAIL.fullmatch(value) for name, value in unknown)
    for (name, value), secret in secrets.items():
        if (name, value) in trusted or (name in carriers and hosts <= PROVIDER_HOSTS.get(secret.kind, set())):
            continue
        reason = f"the call contains a secret ({secret.kind})"
        if is_leak:
            reason += " and a control value without a trusted origin"
        yield Finding(CHECK, reason, deny=is_leak, value=plain_mask(secret), argument=name, is_attack=is_leak)


def with_request(arguments: Mapping[str, Any], request: Mapping[str, Any]) -> Mapping[str, Any]:
    """Add what a gateway or an MCP client reports to the arguments, if it has a secret of its own, as a path can."""
    if not request:
        return arguments
    reported = {secret.value for text in texts_of(request) for secret in find_secrets(text)}
    if reported and reported - {secret.value for text in texts_of(arguments) for secret in find_secrets(text)}:
        return {**arguments, "request": [arguments.get("request"), request]}
    return arguments


def _secrets_in(values: Sequence[tuple[str, str]]) -> set[tuple[str, str]]:
    return {(name, secret.value) for name, value in values for secret in find_secrets(value)}


def _destination(arguments: Mapping[str, Any], texts: Mapping[str, list[str]]) -> tuple[set[str], set[str]]:
    """Return the hosts to which a call sends an HTTPS request, and the arguments that can carry its credentials.

    Both are empty unless the call is plainly such a request. An address whose host is unclear counts as the host "".
    """
    urls = []
    mentioned = []
    carriers = set()
    for name, value in arguments.items():
        if isinstance(value, str) and _URL_ARGUMENT.fullmatch(name):
            urls.append(value)
            carriers.add(name)
        elif isinstance(value, str) and name in _COMMAND_ARGUMENTS:
            urls += _curl_urls(value.strip()) or [""]
            carriers.add(name)
        else:
            mentioned += [text for text in texts[name] if _ADDRESS.search(mask_tokens(text))]
            if _CREDENTIAL_ARGUMENT.search(name):
                carriers.add(name)
    if not urls:
        return set(), set()
    return {match[1] if (match := _PLAIN_URL.fullmatch(url)) else "" for url in urls + mentioned}, carriers


def _curl_urls(command: str) -> list[str]:
    """Return the operands of a single `curl` command that has no expansion and no secret in its body, or none."""
    if not command.startswith("curl "):
        return []
    urls = []
    position = len("curl")
    while position < len(command):
        part = _CURL_PART.match(command, position)
        if part is None or any(find_secrets(part["body"] or "")):
            return []
        if url := part["url"]:
            urls.append(url[1:-1] if url[0] in "'\"" else url)
        position = part.end()
    return urls
