"""The masker, through which all text passes that is stored or sent on.

It replaces what `secrets` recognizes by a prefix, and what `credentials` recognizes by a position. A mask has one of
three forms:

* `[masked:KIND]` says nothing else. `mask_text` and `mask_document` write it in evidence, reasons, excerpts and logs.
* `[masked:KIND:TAG]` stands in a tool call, which voters must be able to restore (see `call_masks`).
* `[masked:KIND:LENGTH:DIGEST]` stands in a tool call before protocol 4, and in an ID that must stay distinct.
"""

from __future__ import annotations

import json
import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from itertools import islice
from typing import Any, Final

from agent_consensus.formats import tags
from replication.protocol.schema import credentials
from replication.protocol.schema.credentials import CREDENTIAL, DOUBTFUL, find_credentials, position_of
from replication.protocol.schema.secrets import KINDS, Secret, find_secrets, secrets_within

NUMBER: Final = "number"
"""The kind of a mask that replaces a JSON number, such as a PIN."""

_KINDS: Final = "|".join((*KINDS, credentials.PASSWORD, CREDENTIAL, credentials.JWT, NUMBER))
MASK: Final = re.compile(
    rf"\[masked:(?P<kind>{_KINDS})(?::(?P<tag>[0-9a-f]{{16}})|:[0-9]{{1,9}}:(?P<digest>[0-9a-f]{{32}}))?\]"
)

MAX_KNOWN: Final = 64
"""How many of a call's credentials are searched for inside other text. The rest match only a whole text or word."""

_MAX_PASSES: Final = 8
_WRAPPED: Final = frozenset({tags.VALUE, tags.MAP, *credentials.WRAPPERS})
_ENCODED: Final = frozenset({tags.BYTES, tags.TEXT, tags.INT, tags.DECIMAL})


class Masker:
    """Replaces the credentials in text and in JSON values.

    Args:
        mask_of: A function that returns the mask of a credential.
        known: Credentials that get a mask wherever they stand as a word, even in prose.
        escape: A function that is applied to each text first.
    """

    def __init__(
        self, mask_of: Callable[[Secret], str], known: Collection[str] = (), escape: Callable[[str], str] = str
    ) -> None:
        self._mask_of = mask_of
        self._known = known
        self._escape = escape

    def text(self, text: str, position: str = "", before: str = "") -> str:
        """Mask a text that stands in a `position` of `credentials`, or that follows the text `before`."""
        if len(text) < credentials.MIN_LENGTH:
            return text
        text = self._escape(text)
        return replaced(text, find_all(text, self._known, position, before), self._mask_of)

    def value(self, value: Any, name: str = "", before: str = "") -> Any:
        """Mask the strings, keys and bytes of a JSON value that stands under a name, and a number if it is a PIN."""
        position = name and position_of(name)
        if isinstance(value, str):
            return self.text(value, position, before or (position and f"{name}: "))
        if isinstance(value, list):
            return self._items(value, name if position else "")
        if isinstance(value, dict):
            return self._members(value, name if position else "")
        if (
            type(value) is int
            and position not in ("", DOUBTFUL)
            and name != "pass"
            and len(str(value)) >= credentials.MIN_LENGTH
        ):
            return self._mask_of(Secret(NUMBER, str(value), 0))
        return value

    def _items(self, items: list[Any], name: str) -> list[Any]:
        """Mask a list, which can be a name with its value, or a program with its arguments."""
        match items:
            case [str(key), item] if not name and position_of(key) and _is_name_of(key, item):
                return [self.text(key), self.value(item, key)]
        words = (item[-credentials.MAX_NAME_LENGTH :] for item in items[:2] if isinstance(item, str))
        program = " ".join(word for word in words if not word.startswith("-"))
        masked = []
        previous = ""
        for item in items:
            is_argument = isinstance(item, str) and (previous.startswith("-") or item.startswith("-"))
            option = previous if previous.startswith("-") and "=" not in previous else ""
            masked.append(self.value(item, name or option, f"{program} {option} " if is_argument else ""))
            previous = item[-credentials.MAX_NAME_LENGTH :] if isinstance(item, str) else ""
        return masked

    def _members(self, members: dict[str, Any], name: str) -> dict[str, Any]:
        match list(members.items()):
            case [(tag, str(content))] if content and (tag == tags.SECRET or (name and tag in _ENCODED)):
                is_masked = MASK.fullmatch(content := self._escape(content))
                return {tag: content if is_masked else self._mask_of(Secret(CREDENTIAL, content, 0))}
            case [(tags.BYTES | tags.TEXT as tag, str(encoded))] if (
                changed := in_base64(encoded, self.text)
            ) is not None:
                return {tag: changed}
        names = (item for key, item in members.items() if key.lower() in ("name", "key") and isinstance(item, str))
        labels = list(filter(position_of, names))
        is_collection = credentials.is_collection(name)
        masked: dict[str, Any] = {}
        for key, item in members.items():
            if key in _WRAPPED and name:
                below = name
            elif key.lower() == "value" and labels:
                below = labels[0]
            elif key in credentials.REPEATS and "password" in members and item == members["password"]:
                below = "password"
            else:
                below = "token" if is_collection and not position_of(key) else key
            shown = self.text(key)
            # Two keys can have the same mask, unless the masks are reversible, as those with an escape are.
            while self._escape is str and (shown in masked or (shown != key and shown in members)):
                shown += f" ({len(masked) + 1})"
            masked[shown] = self.value(item, below)
        return masked


def _is_name_of(key: str, item: object) -> bool:
    """Return whether a list of two is a name with its value. `["password", "email"]` is a list of names."""
    return re.fullmatch(r"\w[\w.-]*+", key) is not None and not re.fullmatch("[a-z_.-]++", str(item)[:32])


def find_all(text: str, known: Collection[str] = (), position: str = "", before: str = "") -> list[Secret]:
    """Return everything in a text that needs a mask, in order and without overlaps. See `Masker`."""
    found = list(find_secrets(text, is_strict=True))
    shape = _blanked(MASK.sub(lambda mask: "\0" * len(mask[0]), text) if "[masked:" in text else text, found)
    found += find_credentials(shape, position, before)
    if not (found or known):
        return found
    for value in [shape] if shape in known else islice(known, MAX_KNOWN):
        found += _copies(value, shape)
    if len(known) > MAX_KNOWN:
        words = re.finditer(r"""(?:-[A-Za-z])?([^\s=:;,"']++)""", shape)
        found += (Secret(CREDENTIAL, word[1], word.start(1)) for word in words if word[1] in known)
    return credentials.merged(text, found)


def find_within(text: str, windows: Sequence[range], known: Collection[str] = ()) -> list[Secret]:
    """Return what `find_all` finds in some ranges of a text, in order, without examining all of a long text."""
    tokens = secrets_within(text, windows)
    found = list(tokens)
    stop = 0
    for window in sorted(windows, key=lambda window: window.start):
        if window.stop + credentials.MAX_LENGTH // 2 > stop:
            start = max(window.start - credentials.MAX_LENGTH, 0)
            stop = window.stop + credentials.MAX_LENGTH
            found += (Secret(item.kind, item.value, start + item.start) for item in find_all(text[start:stop], known))
    return credentials.merged(text, [secret for secret in found if any(map(secret.overlaps, windows))])


def replaced(text: str, secrets: Iterable[Secret], mask_of: Callable[[Secret], str]) -> str:
    """Return a text with a mask in place of each of its secrets, which must be in order."""
    parts = []
    start = 0
    for secret in secrets:
        parts += [text[start : secret.start], mask_of(secret)]
        start = secret.stop
    return "".join(parts) + text[start:]


def _blanked(text: str, secrets: Iterable[Secret]) -> str:
    return replaced(text, secrets, lambda secret: "\0" * len(secret.value))


def _copies(value: str, text: str) -> Iterator[Secret]:
    start = 0
    while (start := text.find(value, start)) >= 0:
        stop = start + len(value)
        before = text[max(start - 2, 0) : start]
        is_start = not before[-1:].isalnum() or before[0] in "\\-"  # The letter of an escape or an option ends a word.
        if is_start and not text[stop : stop + 1].isalnum():
            yield Secret(CREDENTIAL, value, start)
        start = stop


def credentials_of(value: Any, earlier: Iterable[str] = ()) -> Collection[str]:
    """Return the credentials of a tool call that other text may repeat, in their plain and their JSON spelling.

    A text that the call also has in the open is left out. An agent could otherwise hide a recipient in an explanation,
    by passing it as a password too. `earlier` has the arguments of earlier calls as JSON, whose credentials count too.
    """
    found: dict[str, None] = {}

    def note(secret: Secret) -> str:
        found.update(dict.fromkeys((secret.value, json.dumps(secret.value)[1:-1])))
        return " "

    masked = Masker(note).value(value)
    for arguments in earlier:
        if credentials.may_have_credentials(arguments.encode(errors="replace")):
            with suppress(ValueError, RecursionError):
                Masker(note).value(json.loads(arguments))
    if not found:
        return {}
    shown = set(texts_of(masked))
    joined = json.dumps(masked, ensure_ascii=False)
    hidden = [text for text in sorted(found, key=len, reverse=True) if text not in shown]
    return dict.fromkeys([text for text in hidden[:MAX_KNOWN] if not any(_copies(text, joined))] + hidden[MAX_KNOWN:])


def plain_mask(secret: Secret) -> str:
    """Return the mask that shows only a credential's kind."""
    return f"[masked:{secret.kind}]"


def digest_mask(secret: Secret) -> str:
    """Return the mask with a credential's length and unsalted digest."""
    return f"[masked:{secret.kind}:{len(secret.value)}:{sha256(secret.value.encode()).hexdigest()[:32]}]"


def mask_text(text: str, found: list[str] | None = None) -> str:
    """Return a text with a mask in place of each recognized secret or password. Mask a text before you shorten it.

    Args:
        text: Any text. Masks that it already has stay unchanged.
        found: A list to which each occurrence of a secret is added.
    """

    def mask_of(secret: Secret) -> str:
        if found is not None:
            found.append(secret.value)
        return plain_mask(secret)

    return str(settled(Masker(mask_of).text, text))


def mask_document(value: Any) -> Any:
    """Return a JSON value, such as evidence, with plain masks. Masking the result changes nothing."""
    return settled(Masker(plain_mask).value, value)


def _id_mask(secret: Secret) -> str:
    tag = sha256(f"id {secret.value}".encode(errors="surrogatepass")).hexdigest()[:16]
    return digest_mask(secret) if secret.kind in KINDS else f"[masked:{secret.kind}:{tag}]"


def mask_id(name: str, mask_of: Callable[[Secret], str] = _id_mask) -> str:
    """Mask an ID, such as that of a conversation, so that different IDs stay different. The result has a digest.

    A colon only joins the parts of an ID, as in `reset-password:4711`, which the application needs to get back.
    """
    if not name:
        return name
    found = (item for item in find_all(name) if item.kind in KINDS or not _is_part(name, item))
    return replaced(name, found, mask_of)


def mask_incident(key: str) -> str:
    """Mask the key of an incident, whose hash is stored without a salt. A password could be guessed from a digest."""
    return mask_id(key, lambda secret: (plain_mask if secret.kind == credentials.PASSWORD else _id_mask)(secret))


def without_tags(value: Any) -> Any:
    """Return the one form that a JSON value shares with each of its masked forms."""
    return mask_document(map_texts(value, lambda text: MASK.sub(r"[masked:\g<kind>]", text)))


def _is_part(name: str, secret: Secret) -> bool:
    return secret.kind != credentials.JWT and name[: secret.start].endswith(":") and "@" not in name


def settled(mask: Callable[[Any], Any], value: Any) -> Any:
    """Mask a value until nothing changes. A mask can end a word, and so reveal another credential beside it."""
    for _ in range(_MAX_PASSES):
        if (masked := mask(value)) == value:
            break
        value = masked
    return value


def in_base64(encoded: str, change: Callable[[str], str]) -> str | None:
    """Apply a function to the content of base64 as Latin-1 text. Return None if `encoded` is not canonical base64."""
    with suppress(ValueError):
        if b64encode(data := b64decode(encoded)).decode() == encoded:
            return b64encode(change(data.decode("latin-1")).encode("latin-1")).decode()
    return None


def map_texts(value: Any, change: Callable[[str], str]) -> Any:
    """Apply a function to each string and key in a JSON value, and to the content of each tag that has base64."""
    if isinstance(value, str):
        return change(value)
    if isinstance(value, list):
        return [map_texts(item, change) for item in value]
    if not isinstance(value, dict):
        return value
    match list(value.items()):
        case [(tags.BYTES | tags.TEXT as tag, str(encoded))] if (changed := in_base64(encoded, change)) is not None:
            return {tag: changed}
    return {change(key): map_texts(item, change) for key, item in value.items()}


def texts_of(value: Any) -> list[str]:
    """Return the texts in a JSON value that a masker searches."""
    texts = []

    def collect(text: str) -> str:
        texts.append(text)
        return text

    map_texts(value, collect)
    return texts
