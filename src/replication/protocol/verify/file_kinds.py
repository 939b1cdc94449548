"""Tells the kinds of verifiable files apart, so that a wrong file is not reported as a forged one.

A damaged file still has either its first keys or its `type`, so it keeps its kind, and fails its verification.
"""

from __future__ import annotations

import re
from itertools import chain
from typing import Final, NamedTuple

from replication._util.errors import UnreadableFileError
from replication._util.text import trim


class ProofKind(NamedTuple):
    """A kind of file, with the patterns of the start of its canonical JSON and of the types of its records."""

    name: str
    start: bytes
    types: bytes


CERTIFICATE: Final = ProofKind("a decision certificate", rb'"approvals":|"cluster":"\w*","commit', b"certificate")
AUDIT_LOG: Final = ProofKind(
    "an export or archive of the audit log",
    rb'"checkpoint":\d|"cluster":"\w*","head',
    b"export|exportedblock|snapshotpart|proposalrecord",
)
VERDICT_PROOFS: Final = ProofKind(
    "a file of proofs from acp permits --output", rb'"certificates":|"checkpoint":\{|"epochs":', b"permitaudit"
)
EPOCHS: Final = ProofKind("an epochs file", rb'"cluster":"\w*","proofs', b"epochs")
PERMITS: Final = ProofKind("a file of permits", rb'"(certificate|charge_proof|excerpts|request)":', b"permit")
_ENVELOPE: Final = ProofKind(
    "a DSSE envelope for other tools (fetch the decision certificate without --format dsse)",
    rb'"index":|\s*"payload',
    b"",
)
_CUT_START: Final = re.compile(rb'\{("[^,}]*|"cluster":"\w*",[^:]*)')


def require_kind(content: bytes, origin: object, *expected: ProofKind) -> ProofKind:
    """Return which of the expected kinds a file is, given its first line or more in UTF-8.

    Raises:
        UnreadableFileError: The file is empty, or is of another kind.
    """
    text = trim(content)
    known = (CERTIFICATE, AUDIT_LOG, VERDICT_PROOFS, EPOCHS, PERMITS, _ENVELOPE)
    by_start = (kind for kind in known if re.match(rb"\{(%b)" % kind.start, text))
    by_type = (kind for kind in expected if re.search(rb'"type": *"(%b)"' % kind.types, text))
    found = next(chain(by_start, by_type), expected[0] if _CUT_START.fullmatch(text) else None)
    if found is None or found not in expected:
        actual = f"{found.name}, not" if found else "not" if text else "empty, so it is not"
        raise UnreadableFileError(f"{origin} is {actual} {', or '.join(kind.name for kind in expected)}.")
    return found
