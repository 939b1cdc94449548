"""The arguments and the conversation ID that a voter keeps beside its verdict on a tool call.

A verdict names only the agent and the tool, which does not tell an operator what the agent tried to do. The verdict log
therefore also keeps the call's masked arguments, and most of this module shortens them to a fixed size.

No signature covers these details, so a reader accepts them only from f + 1 voters. They depend on nothing but the
permit request, which makes the reports of correct voters identical.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Annotated, Any, Final

from msgspec import Meta, Raw, json

from agent_consensus.formats.canonical import canonical_json, parse_canonical
from replication._util.codec import CanonicalStruct, encode
from replication.protocol.schema.secrets import find_secrets
from replication.protocol.schema.tool_calls.explanations import ELLIPSIS

MAX_LOGGED_BYTES: Final = 2048
"""The size of the canonical JSON to which the arguments of a call are shortened."""

MIN_SHARE_BYTES: Final = 64
"""The least space to which a key or a value is shortened. Members that cannot get this much are left out."""

MAX_CONVERSATION_LENGTH: Final = 128

ConversationId = Annotated[str, Meta(max_length=MAX_CONVERSATION_LENGTH)]

_OMISSION: Final = {ELLIPSIS: ELLIPSIS}
_decode_level: Final = json.Decoder(str | list[Raw] | dict[str, Raw]).decode


class CallDetails(CanonicalStruct, frozen=True):
    """What a verdict log keeps of a tool call. Every field is untrusted.

    Attributes:
        conversation: The `conversation_id`, or an empty string.
        arguments: The masked arguments as canonical JSON, or an empty string if the voter did not validate them.
            They are stored as a string, so that no argument can imitate a field for which the log is searched.
        is_shortened: Whether parts of the arguments were replaced with `…`.
    """

    conversation: ConversationId = ""
    arguments: Annotated[str, Meta(max_length=MAX_LOGGED_BYTES)] = ""
    is_shortened: bool = False


def conversation_id(name: str) -> str:
    """Return the ID by which voters know a conversation: its name, or a digest if the name is unfit to be stored."""
    if not name or (len(name) <= MAX_CONVERSATION_LENGTH and name.isprintable() and not any(find_secrets(name))):
        return name
    return sha256(name.encode(errors="surrogatepass")).hexdigest()[:32]


def shorten_arguments(masked: bytes) -> bytes:
    """Fit the canonical JSON of masked arguments into `MAX_LOGGED_BYTES`.

    In each object or list, the small members stay whole and the large ones share the remaining space equally (max-min
    fairness), so a long body cannot displace a recipient. If there are too many members, an object keeps its smallest
    ones and a list keeps its first ones.
    """
    return masked if len(masked) <= MAX_LOGGED_BYTES else canonical_json(_fit(Raw(masked), MAX_LOGGED_BYTES))


def _fit(raw: Raw, room: int) -> Any:
    """Decode a value, and shorten it to `room` bytes of JSON. No number is longer than `MIN_SHARE_BYTES`."""
    if len(raw) <= room:
        return parse_canonical(bytes(raw))
    value = _decode_level(raw)
    if isinstance(value, str):
        return shorten(value, room)
    is_list = isinstance(value, list)
    room -= len(encode(_OMISSION))
    # First reserve the minimum space for as many members as fit. `_share` then hands out the room that is left.
    keys, members = list[str](), list[Raw]()
    for name, member in (("", item) for item in value) if is_list else sorted(value.items(), key=_member_size):
        key = shorten(name, MIN_SHARE_BYTES)
        least = min(len(member), MIN_SHARE_BYTES) + len(b"," if is_list else encode(key) + b":,")
        if least > room:
            break
        room -= least
        keys.append(key)
        members.append(member)
    fitted = _share(members, room)
    is_complete = len(members) == len(value)
    if is_list:
        return fitted if is_complete else [*fitted, ELLIPSIS]
    return dict(zip(keys, fitted, strict=True)) | ({} if is_complete else _OMISSION)


def _member_size(member: tuple[str, Raw]) -> int:
    name, value = member
    return len(name) + len(value)


def _share(members: list[Raw], spare: int) -> list[Any]:
    """Fit each member into `MIN_SHARE_BYTES` and an equal part of the `spare` bytes that smaller members leave."""
    fitted: dict[int, Any] = {}
    for index, member in sorted(enumerate(members), key=lambda item: len(item[1])):
        extra = min(max(len(member) - MIN_SHARE_BYTES, 0), spare // (len(members) - len(fitted)))
        fitted[index] = _fit(member, MIN_SHARE_BYTES + extra)
        spare -= extra
    return [fitted[index] for index in range(len(members))]


def shorten(text: str, room: int) -> str:
    """Fit a text into `room` bytes of JSON. Both ends remain, because the end of an address or a path matters most."""
    text = text.encode(errors="replace").decode()
    while (size := len(encode(text))) > room:
        kept = len(text) * room // size // 2 - 1
        text = text[:kept] + ELLIPSIS + text[-kept:]
    return text
