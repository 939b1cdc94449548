"""Why a voter objects to a tool call: its findings, and the passages of the conversation that approvers see.

An explanation quotes text that the agent has read, so a verdict signs only its digest, and nodes can erase the text.
An *excerpt* is an explanation together with a salt, which keeps others from guessing the text from that digest.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from replication._util.codec import CanonicalStruct, Digest, Number, cached, digest_of, encode
from replication.protocol.schema.fields import Salt
from replication.protocol.schema.tool_calls.grants import Grantable

MAX_EXPLANATION_BYTES: Final = 8000
"""The maximum size of a voter's explanation of one verdict, as canonical JSON."""

MAX_EXCERPTS_BYTES: Final = 16 * 1024
"""The maximum total size of the excerpts of one pending call. Any two excerpts fit."""

ELLIPSIS: Final = "\N{HORIZONTAL ELLIPSIS}"
"""The mark of omitted text."""

ExcerptDigest = Annotated[str, Meta(pattern=r"\A([0-9a-f]{32})?\Z")]


class Cause(CanonicalStruct, frozen=True):
    """An earlier call that explains why a tool's result does not make a value trusted. Every field is untrusted text.

    For example, the result of `find_user("Alice")` is not trusted if the name "Alice" came from a support ticket.

    Attributes:
        tool: The tool that the agent called.
        value: A value of that call that has no trusted origin, or an empty string if the voter cannot name one.
        source: The entry that contained `value`, such as "the result of read_ticket", or an empty string.
        is_action: True if the call may have changed data that the result contains, and False if it returned the result.
    """

    tool: str
    value: str = ""
    source: str = ""
    is_action: bool = False


class FindingRecord(CanonicalStruct, frozen=True):
    """One objection of a check or a rule to a tool call. Every field is untrusted text.

    Attributes:
        argument: The name of the argument that has the value, or an empty string.
        value: The value, or the part of it, to which the check objects, or an empty string.
        source: The untrusted source that contained the value, such as "the result of read_ticket", or an empty string.
        grantable: "string" or "literal" if a grant can remove the finding. `value` is then a string, or JSON.
        causes: The calls that lead back from `source` to untrusted text, latest first.
    """

    check: str
    reason: str
    argument: str
    value: str
    source: str
    grantable: Grantable = ""
    causes: tuple[Cause, ...] = ()


class PassagePart(CanonicalStruct, frozen=True):
    """Quoted `text`, or a gap of `omitted` characters. Marked text is a value without a trusted origin, or its part."""

    text: str = ""
    is_marked: bool = False
    omitted: Number = 0


class Passage(CanonicalStruct, frozen=True):
    """A quotation of text that the agent read before a call, with secrets masked.

    Attributes:
        source: The quoted entry of the transcript, such as "the result of read_ticket".
        arguments: The JSON arguments of the call that returned the text, which may be shortened, or an empty string.
        parts: The whole entry, in order.
        is_lookup: Whether the entry is the result of a tool that is labeled as trusted.
    """

    source: str
    arguments: str
    parts: tuple[PassagePart, ...]
    is_lookup: bool = False


class Explanation(CanonicalStruct, frozen=True):
    """A voter's findings on a tool call, with the user's latest message.

    Attributes:
        omitted: The number of findings that did not fit.
        passages: The sources of doubtful values, then the latest untrusted entries. Only a review has them.
        omitted_passages: The number of such entries that did not fit.
        first_user_message: The user's first message, if it differs from the latest. Only a review has it.
    """

    findings: tuple[FindingRecord, ...]
    user_message: str
    omitted: Number
    passages: tuple[Passage, ...] = ()
    omitted_passages: Number = 0
    first_user_message: str = ""

    def __post_init__(self) -> None:
        if len(encode(self)) > MAX_EXPLANATION_BYTES:
            raise ValueError(f"an explanation must be at most {MAX_EXPLANATION_BYTES} bytes")


class LoggedExcerpt(CanonicalStruct, frozen=True):
    """An excerpt as a verdict log keeps it, with only a digest of its passages, which quote whole tool results.

    `withheld` is the digest of the complete `Excerpt`, or None if nothing was left out.
    """

    explanation: Explanation
    salt: Salt
    withheld: Digest | None = None

    @cached
    def digest(self) -> str:
        """The first 128 bits of the SHA-256 of the canonical JSON, in hex."""
        return digest_of(self)[:32]


class Excerpt(CanonicalStruct, frozen=True):
    """A salted explanation, which quotes a tool call and its transcript.

    A verdict signs only the digest. Permits therefore do not reveal the explanation, and nodes can erase it.
    """

    explanation: Explanation
    salt: Salt

    @cached
    def logged(self) -> LoggedExcerpt:
        """The excerpt without its passages."""
        full = self.explanation
        bare = Explanation(full.findings, full.user_message, full.omitted)
        return LoggedExcerpt(bare, self.salt, None if bare == full else digest_of(self))

    @property
    def digest(self) -> str:
        """The digest that a verdict signs, which proves both the excerpt and its logged form."""
        return self.logged.digest

    @property
    def checks(self) -> tuple[str, ...]:
        """The names of the checks that objected."""
        return tuple(dict.fromkeys(finding.check for finding in self.explanation.findings))
