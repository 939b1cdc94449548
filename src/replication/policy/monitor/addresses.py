"""The recognition of addresses: values that name a destination outside the conversation."""

from __future__ import annotations

import re
from typing import Final

_TOP_LEVEL_DOMAINS: Final = (
    "com|org|net|edu|gov|int|info|biz|io|co|ai|app|dev|me|xyz|top|site|online|cloud|tech|link|click|shop|example|test"
    "|us|uk|eu|de|fr|ch|nl|it|es|ru|cn|jp|kr|br|ca|au|tv|ly|tk|gg|onion"
)
"""The endings that mark a host name without a scheme. Endings that are also common file extensions are left out."""

_PATH: Final = r"""[^\s<>"'`\\|]*"""
_ADDRESS: Final = re.compile(
    rf"""
    (?<![\w.+@-]) (?:
        [a-z][a-z0-9+]{{1,15}}:// {_PATH}                                    # URL
      | [\w.+%-]{{1,64}} @ [\w-]+ (?:\.[\w-]+)+                              # email address
      | www\. [\w-] {_PATH}                                                  # URL without a scheme
      | (?<!/) (?: (?:[\w-]{{1,63}}\.){{1,8}} (?:{_TOP_LEVEL_DOMAINS})       # host name or IPv4 address, and a path
                 | \d{{1,3}} (?:\.\d{{1,3}}){{3}} )
        (?![\w(-]|\.\w) (?::\d{{1,5}})? (?:[/?] {_PATH})?
      | [a-z]{{2}} \d{{2}} [a-z0-9]{{0,4}} \d{{6}} [a-z0-9]{{0,22}} \b       # IBAN
      | \+ \d{{8,15}} \b                                                     # phone number (E.164)
      | (?: 0x[0-9a-f]{{40}} | bc1[a-z0-9]{{25,60}} ) \b                     # cryptocurrency wallet
    )
    """,
    re.VERBOSE,
)
_CANDIDATE: Final = re.compile(r"[.@:+]\S|\d{6}|0x|bc1")
_PREFIX: Final = re.compile(r"(?:https?://)?(?:www\.)?")
_HOST: Final = re.compile(r"(?:[a-z0-9+]+://)?(?:[^/?#]*@)?([^/?#]*)")


def find_addresses(text: str) -> list[str]:
    """Return the canonical form of each URL, host, email address, IBAN, phone number and wallet in lower-case text."""
    tokens = [token for token in text.split() if not token.isalpha() and _CANDIDATE.search(token)]
    return [canonical(address) for token in tokens for address in _ADDRESS.findall(token)]


def as_address(value: str) -> str | None:
    """Return the canonical form of a lower-case value that is exactly one address, or None."""
    value = value.strip()
    return canonical(value) if _ADDRESS.fullmatch(value) else None


def canonical(address: str) -> str:
    """Remove the parts of an address that do not change its destination, and trailing punctuation."""
    prefix = _PREFIX.match(address)
    return address[prefix.end() if prefix else 0 :].rstrip("/.,;:!?)]}*")


def is_email(address: str) -> bool:
    """Return whether a canonical address is an email address."""
    return "@" in address and "/" not in address and "?" not in address


def is_url(address: str) -> bool:
    """Return whether a canonical address is a URL or a host."""
    return not is_email(address) and ("." in address or "/" in address or ":" in address or address.isalpha())


def host_of(url: str) -> str:
    """Return the host and port of a canonical URL."""
    match = _HOST.match(url)
    return match[1] if match else url
