"""The masks in a tool call, which a voter reverses for its policy alone (PROTOCOL.md §17.9).

The sidecar masks a call, and sends the secrets beside it with a *salt* that no node stores. A mask is
`[masked:KIND:TAG]`. The tag depends on the salt, the secret and the number of its earlier occurrences in the call, so
it binds the call to its secrets, but lets no reader test a guess or see that two secrets are equal.

Before protocol 4 there is no salt. Only the secrets with a prefix are masked then, with their plain digests.
"""

from __future__ import annotations

import re
from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from functools import partial
from hashlib import blake2b, sha256
from typing import Any, Final

from agent_consensus.formats import tags
from agent_consensus.formats.canonical import canonical_json, parse_canonical
from replication._util.errors import MalformedError
from replication._util.patterns import atomic_repeat
from replication.errors import CanonicalJSONError
from replication.protocol.schema.credentials import CREDENTIAL, may_have_credentials, merged
from replication.protocol.schema.masks import (
    MASK,
    NUMBER,
    Masker,
    digest_mask,
    find_all,
    find_within,
    map_texts,
    replaced,
    texts_of,
)
from replication.protocol.schema.secrets import KINDS, PREFIXES, Secret, find_secrets, sample_secret

# Text that only looks like a mask is escaped with "not-", so that unmasking leaves it alone.
_ESCAPES: Final = atomic_repeat("not-")
_IMITATION: Final = re.compile(rf"\[(?={_ESCAPES}masked:)")
_ESCAPED_IMITATION: Final = re.compile(rf"\[not-(?={_ESCAPES}masked:)")
_NUMBER_MASK: Final = re.compile(rf'"(\[masked:{NUMBER}:[0-9a-f]{{16}}\])"')
# JSON without any of these texts has no secret with a prefix, and nothing to escape.
_MARKERS: Final = [text.encode() for text in (*PREFIXES, "masked:", tags.BYTES, tags.TEXT)]
_MARKERS_BY_END: Final = {last[-1]: [marker for marker in _MARKERS if marker[-1] == last[-1]] for last in _MARKERS}

# These patterns find a mask in a URL's host, an email address or a domain. `hides_address` writes each mask as NUL.
_AUTHORITY: Final = re.compile(r"""(?:://|https?:/*+|\A//)([^\s/\\?#"'<>,;|&]*+)""", re.IGNORECASE)
_NAME: Final = re.compile(r"[\w.+%@\0-]++")
_HIDDEN_LABEL: Final = re.compile(r"\0[\w-]*+(?:\.|%2[Ee])[\w\0]")


def keyed_digest(key: str, text: str) -> str:
    """Return 32 hexadecimal digits that nobody can compute without the key, which has at most 64 characters."""
    return blake2b(text.encode(errors="surrogatepass"), key=key.encode(), digest_size=16).hexdigest()


def _escaped(text: str) -> str:
    return _IMITATION.sub("[not-", text) if "masked:" in text else text


def _tagger(salt: str) -> Callable[[str], str]:
    """Return a function that gives each occurrence of a secret its tag, or its digest if there is no salt."""
    counts = Counter[str]()

    def tag_of(secret: str) -> str:
        if not salt:
            return sha256(secret.encode()).hexdigest()[:32]
        counts[secret] += 1
        return keyed_digest(salt, f"{counts[secret]} {secret}")[:16]

    return tag_of


def mask_tokens(value: Any, mask_of: Callable[[Secret], str] = digest_mask) -> Any:
    """Mask a JSON value as protocols before 4 do: only the secrets with a prefix."""
    return map_texts(value, lambda text: replaced(text := _escaped(text), find_secrets(text), mask_of))


def mask_fields(fields: Sequence[bytes], salt: str) -> tuple[list[bytes], list[str]]:
    """Mask the canonical JSON of a call's fields, so that different values stay different.

    Returns:
        The masked fields, and each occurrence of a secret.

    Raises:
        CanonicalJSONError: A field is not canonical JSON.
    """
    # Most calls have an empty context and an empty request.
    if not any(_may_change(raw, salt) for raw in fields if raw != b"{}"):
        return list(fields), []
    found: list[str] = []
    tag_of = _tagger(salt)

    def mask_of(secret: Secret) -> str:
        found.append(secret.value)
        return f"[masked:{secret.kind}:{tag_of(secret.value)}]" if salt else digest_mask(secret)

    mask = Masker(mask_of, escape=_escaped).value if salt else partial(mask_tokens, mask_of=mask_of)
    return [raw if raw == b"{}" else canonical_json(mask(parse_canonical(raw))) for raw in fields], found


def _may_change(raw: bytes, salt: str) -> bool:
    """Return whether masking could change JSON. One pattern for all markers can take 100 times as long as parsing."""
    if salt and may_have_credentials(raw):
        return True
    return any(marker in raw for end, markers in _MARKERS_BY_END.items() if end in raw for marker in markers)


def unmask_fields(masked: list[bytes], secrets: Sequence[str], salt: str) -> list[bytes]:
    """Reverse `mask_fields`, given the secrets that it found.

    Raises:
        MalformedError: A secret is missing, is not masked or does not match its mask.
    """
    if not any(secrets) and mask_fields(masked, salt)[0] == masked:
        return masked
    tag_of = _tagger(salt)
    by_tag = {tag_of(secret): secret for secret in secrets}
    room = sum(map(len, secrets))

    def secret_of(mask: re.Match[str]) -> str:
        nonlocal room
        secret = by_tag.get(mask["tag"] or mask["digest"], "")
        room -= len(secret)
        if room < 0:  # Otherwise many masks of one long secret could fill the memory.
            raise MalformedError("the call has more masks than secrets")
        return secret

    try:
        originals = [_unmask_json(raw, secret_of) if has_masks(raw) else raw for raw in masked]
        is_equal = mask_fields(originals, salt)[0] == masked
    except CanonicalJSONError:
        is_equal = False
    if not is_equal:
        raise MalformedError("a secret of the call is missing, is not masked or does not match its mask")
    return originals


def _unmask_json(masked: bytes, secret_of: Callable[[re.Match[str]], str]) -> bytes:
    with_numbers = _NUMBER_MASK.sub(lambda quoted: MASK.sub(secret_of, quoted[1]), masked.decode())
    return canonical_json(_unmask(parse_canonical(with_numbers.encode()), secret_of))


def _unmask(value: Any, secret_of: Callable[[re.Match[str]], str]) -> Any:
    return map_texts(value, lambda text: _ESCAPED_IMITATION.sub("[", MASK.sub(secret_of, text)))


def has_masks(masked: bytes) -> bool:
    """Return whether a result of `mask_fields` differs from its original."""
    texts = texts_of(parse_canonical(masked)) if b'"$' in masked else [masked.decode()]
    return any("masked:" in text and _IMITATION.search(text) for text in texts)


def is_salted(masked: bytes) -> bool:
    """Return whether a result of `mask_fields` has a mask that depends on a salt."""
    return any(mask["tag"] for text in texts_of(parse_canonical(masked)) for mask in MASK.finditer(text))


def linking_masker(salt: str, known: Collection[str] = (), spares: Callable[[Secret], object] = lambda _: 0) -> Masker:
    """Return a masker for a recording. Equal secrets get equal tags, which only `with_stand_ins` reverses.

    `spares` receives each secret, and returns whether it stays as it is.
    """

    def mask_of(secret: Secret) -> str:
        # A key that is cut off is no secret to the checks, so its stand-in must not be one either.
        kind = CREDENTIAL if secret.kind in KINDS and not any(find_secrets(secret.value)) else secret.kind
        tag = keyed_digest(salt, secret.value.rstrip(".!?:"))[:16]  # In prose, a password can end a sentence.
        return secret.value if spares(secret) else f"[masked:{kind}:{tag}]"

    return _LinkingMasker(mask_of, known, _escaped)


class _LinkingMasker(Masker):
    """Also masks a known number, and searches a long text in steps, because a search stops all other threads."""

    _STEP: Final = 128 * 1024

    def text(self, text: str, position: str = "", before: str = "") -> str:
        text = self._escape(text)
        known = [value for value in self._known if value in text]
        if len(text) <= self._STEP:
            return replaced(text, find_all(text, known, position, before), self._mask_of)
        windows = (range(start, start + self._STEP) for start in range(0, len(text), self._STEP))
        found = [secret for window in windows for secret in find_within(text, [window], known)]
        return replaced(text, merged(text, found), self._mask_of)

    def value(self, value: Any, name: str = "", before: str = "") -> Any:
        is_known = type(value) is int and str(value) in self._known
        return self._mask_of(Secret(NUMBER, str(value), 0)) if is_known else super().value(value, name, before)


def with_stand_ins(value: Any) -> Any:
    """Replace the masks in a JSON value by invented secrets of the same kinds. Equal tags get equal secrets."""
    match value:
        case list():
            return list(map(with_stand_ins, value))
        case dict() if tags.RESERVED_KEYS.isdisjoint(value) or tags.CLASS in value or tags.MAP in value:
            return {_unmask(key, _stand_in): with_stand_ins(item) for key, item in value.items()}
        case {tags.BYTES: str(mask)} if len(value) == 1 and MASK.fullmatch(mask):
            return {tags.BYTES: b64encode(with_stand_ins(mask).encode()).decode()}
        case str() if _NUMBER_MASK.fullmatch(f'"{value}"'):
            return int(_unmask(value, _stand_in))
    return _unmask(_NUMBER_MASK.sub(r"\1", value) if isinstance(value, str) else value, _stand_in)


def _stand_in(mask: re.Match[str]) -> str:
    """Return a token of the mask's kind, or else digits, which are valid JSON both inside and outside quotes."""
    digest = mask["digest"] or 2 * (mask["tag"] or 16 * "0")
    return sample_secret(mask["kind"], digest) if mask["kind"] in KINDS else f"73196{int(digest, 16) % 10**11:011}"


STAND_IN: Final = re.compile("73196[0-9]{11}")
"""What `with_stand_ins` writes for a credential without a prefix."""


def hides_address(masked: str) -> bool:
    """Return whether a token's mask covers a part of a host name or an email address, but not of a URL's login."""
    text = masked.replace("\0", " ").replace('"@', "@")  # A local part can have quotes.
    shape = MASK.sub(lambda mask: "\0" if mask["kind"] in KINDS else "x", text)
    if "\0" not in shape:
        return False
    if any("\0" in authority.rpartition("@")[2] for authority in _AUTHORITY.findall(shape)):
        return True
    names = (name for name in _NAME.findall(_AUTHORITY.sub(" ", shape)) if "\0" in name)
    return any("@" in name.strip("@") or _HIDDEN_LABEL.search(name) for name in names)
