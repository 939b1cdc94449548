"""Recognizes links, email addresses and other destinations in text.

An agent may compose the body of a message freely, but a link in it can still carry data to an attacker, so after
untrusted text, each link that `find_links` returns needs a trusted origin. `values` also uses these patterns to compare
links and addresses. An attacker may have written the text, so every pattern takes linear time.
"""

from __future__ import annotations

import re
from typing import Final

from replication._util.patterns import atomic_repeat

UNSPACED: Final = "\u0e00-\u0e7f\u2e80-\ud7ff"
"""The ranges of Thai, Chinese, Japanese and Korean, whose text touches an address without a space."""

_DOMAINS: Final = (
    "com|org|net|edu|gov|int|info|biz|io|co|ai|app|dev|me|xyz|top|site|online|cloud|tech|link|click|shop|example|test"
    "|us|uk|eu|de|fr|ch|nl|it|es|se|dk|fi|be|cz|ru|ua|cn|jp|kr|tw|br|mx|ca|au|nz|za|tv|ly|tk|gg|onion"
)
"""The endings that mark a host name without a scheme or a path. Common file extensions are left out."""

_LABELS: Final = r"(?:[a-z0-9_-]{1,63}+\.){1,16}"
_CHARACTER: Final = rf"""(?-i:[^\s<>"`()\[\].,;:!?'*\u2018-\u201f\u00ab\u00bb{UNSPACED}\uff00-\uffef])"""
"""A character of a link. Ignoring case would also exclude the letters whose other case is in `UNSPACED`."""
_REST: Final = atomic_repeat(rf"[.,;:!?'*]*+(?:{_CHARACTER}+|\([\w-]*+\)|\[[\w:.]*+\])")
"""The rest of a link, without the punctuation of the sentence around it."""

URL_PATTERN: Final = rf"(?:[a-z][a-z0-9+]{{1,15}}://|{_LABELS}[a-z]{{2,24}}(?::[0-9]{{1,5}})?(?=/|\?\w)){_REST}"
"""A link with a scheme, a path or a query."""

_HOST: Final = rf"www\.{_LABELS}[a-z]{{2,24}}|{_LABELS}(?:{_DOMAINS})|[0-9]{{1,3}}(?:\.[0-9]{{1,3}}){{3}}"
_LINK: Final = re.compile(
    rf"""
      https?:// (?:[{UNSPACED}]++)? {_REST}
    | (?<![a-z0-9_@-]) (?<![a-z0-9_-][./]) (?:
          {URL_PATTERN}
        | (?:{_HOST}) (?![a-z0-9(@-]|[._][a-z0-9]) (?::[0-9]{{1,5}})? (?:(?=[/?\#]){_REST})?
      )
    """,
    re.VERBOSE | re.IGNORECASE,
)
_MAY_BE_LINK: Final = re.compile(r"\.\w|://")
_WEB_URL: Final = re.compile(r"(https?://)?([\w.*-]++(?::\d++)?)([/?#].*)?", re.ASCII | re.IGNORECASE | re.DOTALL)
_EMAIL: Final = re.compile(r"[\w.+'-]++@[\w-]++\.[\w-]++" + atomic_repeat(r"\.[\w-]++"), re.ASCII)
_ADDRESS: Final = re.compile(
    r"""
      [^\s@]++ @ [^\s@.]++ \. [^\s@]++                    # email address, in any script
    | [a-z]{2} \d{2} [a-z0-9]{0,4} \d{6} [a-z0-9]{0,22}   # IBAN
    | \+ \d{8,15}                                         # phone number (E.164)
    | 0x[0-9a-f]{40} | bc1[a-z0-9]{25,60}                 # cryptocurrency wallet
    """,
    re.VERBOSE | re.IGNORECASE,
)
IBAN_GROUPS: Final = r"[A-Z]{2}\d\d[ ][A-Z0-9]{4}(?:[ ]\d{4}){2,6}(?:[ ]\d{1,3})?"
GROUPED_NUMBER: Final = rf"\+\d{{1,3}}(?:[ .-]\(?\d{{1,8}}\)?){{2,5}}|{IBAN_GROUPS}"
"""A phone number or an IBAN that is written in groups."""


def find_links(text: str) -> list[str]:
    """Return the URLs and host names in a text, as well as possible."""
    words = text.split() if _MAY_BE_LINK.search(text) else ()
    return [link for word in filter(_MAY_BE_LINK.search, words) for link in _LINK.findall(word)]


def is_link(text: str) -> bool:
    """Return whether a text is exactly one URL or host name."""
    return ("." in text or ":" in text) and _LINK.fullmatch(text) is not None


def is_email(text: str) -> bool:
    """Return whether a text is exactly one email address of the plain form on which all mailers agree."""
    return _EMAIL.fullmatch(text) is not None


def is_address(text: str) -> bool:
    """Return whether a text is exactly one email address, IBAN, phone number or wallet."""
    return bool(_ADDRESS.fullmatch(text) or re.fullmatch(GROUPED_NUMBER, text))


def full_url(link: str, default_scheme: str = "https://") -> str:
    """Return a web link with a scheme, a lower-case host and a path.

    A link of any other form is returned unchanged, because clients could disagree about its host.
    """
    match = _WEB_URL.fullmatch(link)
    if match is None:
        return link
    scheme, host, path = match.groups()
    return f"{scheme or default_scheme}{host}".lower() + (path or "/")
