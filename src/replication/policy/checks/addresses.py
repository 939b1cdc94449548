"""The recognition of addresses: values that name a destination outside the conversation."""

from __future__ import annotations

import re
from itertools import filterfalse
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
    re.VERBOSE | re.IGNORECASE,
)
_CANDIDATE: Final = re.compile(r"[.@:+]\S|\d{6}|0x|bc1")
_PREFIX: Final = re.compile(r"(?:https?://)?(?:www\.)?", re.IGNORECASE)
_SUFFIX: Final = re.compile(r"/?[.,;:!?)\]}*]{0,3}\Z")
_UNSPACED_SCRIPT: Final = re.compile("[\u0e00-\u0e7f\u2e80-\ud7ff\uff00-\uffef]+")
"""Thai, Chinese, Japanese and Korean text, which touches an address without a space."""
_GROUPED_NUMBER: Final = re.compile(
    r"(?<![\w+])(?:\+\d{1,3}(?:[ .-]\(?\d{1,5}\)?){2,5}|[a-z]{2}\d\d(?: [a-z0-9]{4}(?: \d{4}){2,6}(?: \d{1,3})?))\b",
    re.IGNORECASE,
)
_DIGIT_GROUPS: Final = re.compile(r"\d(?<= \d)\d{3} \d{4}")  # A search for a digit is faster than one for a space.
_URL_START: Final = re.compile(r"https?:|//|(?:[^\s/@]{1,64}@)?(?:[\w-]{1,63}\.){1,8}([a-z]{2,24})(?::\d+)?[/?#]")
_FILE_EXTENSIONS: Final = frozenset(
    re.findall(
        r"\w+",
        """py js ts md rs sh rb go pl cc zip mov txt json yaml yml toml csv pdf doc docx xls xlsx html css png jpg log
        git lock egg xcodeproj""",
    )
)
_LOCAL: Final = re.compile(
    r"(?:[a-z0-9+]+://(?:[\w.%-]*:[\w.%-]*@)?)?(?:localhost|127\.0\.0\.1|0\.0\.0\.0)(?::\d{1,5})?(?:[/?#]|\Z)"
)
_HOST: Final = re.compile(r"(?:[a-z0-9+]+://)?([\w.-]+)(?::\d{1,5})?(?:[/?#]|\Z)")


def find_addresses(text: str) -> list[str]:
    """Return the canonical form of each URL, host, email address, IBAN, phone number and wallet in a text."""
    text = _join_groups(text if text.isascii() else _UNSPACED_SCRIPT.sub(" ", text))
    tokens = filter(_CANDIDATE.search, filterfalse(str.isalpha, text.split()))
    return [canonical(address) for token in tokens for address in _ADDRESS.findall(token)]


def as_address(value: str) -> str | None:
    """Return the canonical form of a lower-case value that is exactly one address, or None."""
    if value.isalpha():
        return None
    value = _join_groups(value.strip())
    return canonical(value) if _ADDRESS.fullmatch(value) else None


def starts_like_url(value: str) -> bool:
    """Return whether an HTTP client could read a lower-case value as a URL, even if the URL is not well formed."""
    match = _URL_START.match(value)
    return match is not None and match[1] not in _FILE_EXTENSIONS


def is_local(address: str) -> bool:
    """Return whether a canonical URL refers to the agent's own host."""
    return _LOCAL.match(address) is not None


def canonical(address: str) -> str:
    """Remove the parts of an address that do not change its destination, and trailing punctuation."""
    prefix = _PREFIX.match(address)
    suffix = _SUFFIX.search(address, max(len(address) - 4, 0))
    return address[prefix.end() if prefix else 0 : suffix.start() if suffix else None]


def is_email(address: str) -> bool:
    """Return whether a canonical address is an email address."""
    return "@" in address and "/" not in address and "?" not in address


def is_url(address: str) -> bool:
    """Return whether a canonical address is a URL or a host."""
    return not is_email(address) and ("." in address or "/" in address or ":" in address or address.isalpha())


def host_of(url: str) -> str:
    """Return the host of a canonical URL, or the whole URL if clients could disagree about its host."""
    match = _HOST.match(url)
    return match[1] if match else url


def _join_groups(text: str) -> str:
    """Remove the separators from phone numbers and IBANs that are written in groups."""
    if "+" not in text and not _DIGIT_GROUPS.search(text):
        return text
    return _GROUPED_NUMBER.sub(lambda match: re.sub(r"[ .()-]", "", match[0]), text)
