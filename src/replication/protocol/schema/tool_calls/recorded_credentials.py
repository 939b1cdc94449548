"""Masks the credentials of a recorded conversation, so that a replay reaches the verdicts of the voters.

A password has a trusted origin because the same text stands in the user's message. A credential that is recognized in
one place of a conversation therefore becomes *known*, and gets the same mask in every other place, even in prose.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import Final

from agent_consensus.formats.transcripts import DECLARATION_KINDS, EntryKind, TranscriptEntry
from replication._util.codec import unique_keys
from replication.protocol.schema.call_masks import linking_masker
from replication.protocol.schema.masks import Masker
from replication.protocol.schema.secrets import KINDS, Secret

_WORD: Final = re.compile(r"(?:[A-Za-z][a-z_ -]*+|[A-Z_]++)[.!?:]?")
"""What follows `password:` in documentation and in errors. Only in a call is it probably a credential."""

_MIN_DECLARED_LENGTH: Final = 8
"""The length below which a known credential is in a declaration only by chance, as `123` can be."""


def credentials_in(entries: Iterable[TranscriptEntry]) -> Iterator[str]:
    """Yield the credentials that other entries may repeat. A token is left out, because its prefix reveals it."""
    for entry in entries:
        found: list[Secret] = []
        if entry.kind not in DECLARATION_KINDS:
            mask_entry_text(entry.text, linking_masker("", spares=found.append))
        # A name, such as that of the argument `password`, must stay for the policy to find it.
        names = set(re.findall(r'"(\w++)":', entry.text)) if entry.kind is EntryKind.CALL else None
        for value in (secret.value for secret in found if secret.kind not in KINDS):
            if not _WORD.fullmatch(value) if names is None else value not in names:
                yield value


def spellings_in(text: str, known: Iterable[str]) -> Collection[str]:
    """Return the known credentials that a text contains, in their plain and their JSON spellings, longest first."""
    forms = ((value, json.dumps(value)[1:-1], json.dumps(value, ensure_ascii=False)[1:-1]) for value in known)
    present = [form for group in forms if any(map(text.__contains__, set(group))) for form in group]
    return dict.fromkeys(sorted(present, key=len, reverse=True))


def masked_entry(entry: TranscriptEntry, salt: str, known: Iterable[str]) -> TranscriptEntry:
    """Return an entry with linking masks. A declaration keeps its ordinary words, because a pin covers its text."""
    is_declared = entry.kind in DECLARATION_KINDS
    present = spellings_in(entry.text, (item for item in known if not is_declared or len(item) >= _MIN_DECLARED_LENGTH))
    masker = linking_masker(salt, present, lambda secret: is_declared and _WORD.fullmatch(secret.value))
    names = map(linking_masker(salt).text, (entry.tool, entry.call_id))
    return TranscriptEntry(entry.kind, mask_entry_text(entry.text, masker), *names)


def mask_entry_text(text: str, masker: Masker) -> str:
    """Mask the text of an entry. JSON is masked as arguments are, and keeps its layout if it has no credential."""
    with suppress(ValueError, RecursionError):
        if isinstance(value := json.loads(text, object_pairs_hook=unique_keys), dict | list):
            return text if (masked := masker.value(value)) == value else json.dumps(masked, ensure_ascii=False)
    return masker.text(text)
