"""A generator that builds any message or record from its type, and every single-field variation of it.

`enumeration` uses it to attack the nodes. A node discards a message that is malformed, unsigned or out of date before
the interesting code runs, so an attack has to be almost right. The generator gets there in three steps:

* `observe` remembers the latest real messages, and with them the current epoch, view and height.
* `make` builds a typical message from those values. Parts that one voter cannot create, such as quorum certificates,
  are copied from observed messages.
* `changes` alters one field at a time, and then repairs the digests and signs again with the generator's key.

The generator inspects type definitions (`msgspec.inspect`), so new message types are covered automatically.
"""

from __future__ import annotations

import itertools
import re
import typing
from collections.abc import Callable, Iterator
from functools import cache, partial
from hashlib import sha256
from typing import Any, Final

from msgspec import Raw, Struct, inspect
from msgspec.structs import replace

from agent_consensus.formats.canonical import MAX_INTEGER
from replication._util.codec import decode, encode, type_tag
from replication.consensus.approval import GOVERNANCE
from replication.errors import ReplicationError
from replication.protocol.crypto.keys import Signer
from replication.protocol.ordering.application import Body
from replication.protocol.ordering.limits import MAX_COMMAND_BYTES
from replication.protocol.ordering.messages import CommandOffer
from replication.protocol.schema.approvers import DeviceSigned
from replication.protocol.schema.evidence import Disclosure, Inline, SaltedDigest
from replication.protocol.schema.proposals import Vote
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tool_calls.permits import SignedVerdicts

Make = Callable[[], Any]


# Type inspection.


def kinds(annotation: Any) -> dict[str, Any]:
    """Return the concrete types of an annotation by name, expanding unions and the parameters of generic types."""
    by_name: dict[str, Any] = {}
    for kind in typing.get_args(annotation) if _is_union(annotation) else (annotation,):
        generic = typing.get_origin(kind) or kind
        parameters = getattr(generic, "__parameters__", ())
        if not parameters:
            by_name[type_tag(kind)] = kind
            continue
        (choice,) = typing.get_args(kind) or (parameters[0].__bound__,)
        for parameter in typing.get_args(choice) or (choice,):
            by_name[f"{type_tag(generic)} {type_tag(parameter)}"] = generic[parameter]
    return by_name


def kind_of(value: Any) -> str:
    """Return the name that `kinds` uses for the type of a value."""
    name = type_tag(type(value))
    return f"{name} {type_tag(type(value.record))}" if getattr(type(value), "__parameters__", ()) else name


def _is_union(annotation: Any) -> bool:
    return bool(typing.get_args(annotation)) and not hasattr(typing.get_origin(annotation), "__struct_fields__")


@cache
def _info_of(kind: Any) -> Any:
    return inspect.type_info(kind)


def _class_of(info: Any) -> Any:
    return typing.get_origin(info.cls) or info.cls


def _type_key(value: Struct) -> Any:
    """Return a key that is equal for structs of the same type and record type."""
    return type(value), type(value.record if "record" in value.__struct_fields__ else None)  # type: ignore[attr-defined]


def _is_of(info: Any, value: Any) -> bool:
    """Return whether a value matches the given member of a union type."""
    if not isinstance(info, inspect.StructType) or not isinstance(value, Struct):
        return not isinstance(info, inspect.StructType | inspect.NoneType) and not isinstance(value, Struct)
    fields = {field.name: field.type for field in info.fields}
    record = fields.get("record")
    return isinstance(value, _class_of(info)) and (record is None or _is_one_of(record, getattr(value, "record", None)))


def _is_one_of(info: Any, value: Any) -> bool:
    return any(_is_of(member, value) for member in (info.types if isinstance(info, inspect.UnionType) else (info,)))


def _first_non_none(info: Any) -> Any:
    """Return the first member of a union that is not None, or the type itself if it is not a union."""
    if isinstance(info, inspect.UnionType):
        return next(member for member in info.types if not isinstance(member, inspect.NoneType))
    return info


def parts_of(value: Any, excluded_signer: str) -> Iterator[Struct]:
    """Yield a struct and its nested structs, including encoded commands, except those signed by `excluded_signer`."""
    if isinstance(value, Struct) and getattr(value, "signer", "") != excluded_signer:
        yield value
        for name in value.__struct_fields__:
            yield from parts_of(getattr(value, name), excluded_signer)
    elif isinstance(value, tuple):
        for item in value[:4]:
            yield from parts_of(item, excluded_signer)
    elif isinstance(value, Raw):
        for kind in (Body, tuple[Body, ...]):
            try:
                # decode also accepts unions
                yield from parts_of(decode(bytes(value), kind), excluded_signer)  # type: ignore[arg-type]
            except ReplicationError:
                continue  # evidence or undecodable data


# Expensive JSON.


def _object(item: bytes, size: int) -> bytes:
    """Return a JSON object of about `size` bytes that contains an array of copies of `item`."""
    return b'{"a":[' + b",".join([item] * (size // (len(item) + 1))) + b"]}"


EXPENSIVE_JSON: Final[dict[str, Callable[[int], bytes]]] = {
    "nested": partial(_object, b"[]"),
    "of numbers": partial(_object, b"1"),
    "of fractions": partial(_object, b"0.1"),
    "of exponents": partial(_object, b"1e-9"),
    "of large numbers": partial(_object, b"1e+21"),
    "of keys": lambda size: b"{" + b",".join(b'"%05d":1' % number for number in range(size // 10)) + b"}",
    "of text": lambda size: b'{"a":"' + b"x" * size + b'"}',
    "deep": lambda size: b'{"a":' + b"[" * (size // 2) + b"]" * (size // 2) + b"}",
    "of nothing": lambda _: b"null",
}
"""Functions that return canonical JSON of a given size that may be slow to parse, by variation name."""

EVIDENCE_SIZE_BYTES: Final = 60_000
"""The size of generated evidence in bytes, just below the size at which a command is rejected."""


# Generating messages.


class MessageGenerator:
    """A generator of the messages that one signer can build from its key and the messages it has observed.

    `voters` lists the cluster's voters in order. Variations that fill a field add up to `max_bytes` bytes.
    """

    def __init__(self, name: str, key: Signer, voters: tuple[str, ...]) -> None:
        self.name = name
        self.max_bytes = EVIDENCE_SIZE_BYTES
        self._key = key
        self._voters = voters
        self._newest: dict[Any, Any] = {}
        """The latest observed struct of each type, by `_type_key`."""
        self._now: dict[tuple[str, type], Any] = {}
        """The latest observed value of each integer or string field, by the name and type of the field."""
        self._count = itertools.count(1)
        self._disclosures: dict[str, bytes] = {}

    def for_signer(self, name: str, key: Signer, voters: tuple[str, ...] = ()) -> MessageGenerator:
        """Return a generator for another signer with the same observations, optionally for different `voters`."""
        other = MessageGenerator(name, key, voters or self._voters)
        other._newest = dict(self._newest)
        other._now = dict(self._now)
        other._disclosures = dict(self._disclosures)
        return other

    def observe(self, message: Struct) -> None:
        """Remember the latest struct of each type and the latest value of each scalar field in a message.

        Earlier parts of a message take precedence, because later parts may refer to older state.
        """
        for part in reversed(list(parts_of(message, self.name))):
            if _type_key(part) not in self._newest or any(getattr(part, name) != () for name in part.__struct_fields__):
                self._newest[_type_key(part)] = part
            self._disclosures |= {
                disclosure.salted.digest: disclosure.line for disclosure in getattr(part, "attachments", ())
            }
            for name in (*part.__struct_fields__, "digest"):
                value = getattr(part, name, None)
                if isinstance(value, int | str):
                    self._now[name, type(value)] = value

    def sign(self, record: Any) -> Signed:
        return Signed.by(self.name, self._key, record)

    def attachments(self, command: Any) -> list[bytes]:
        """Return the observed or generated evidence disclosures that belong to a command."""
        digests = (getattr(proposal.evidence, "digest", "") for proposal in getattr(command, "proposals", ()))
        return [self._disclosures[digest] for digest in digests if digest in self._disclosures]

    def offer(self, command: Any, *, overdue: bool = False) -> CommandOffer:
        """Wrap a command and its attachments in a `CommandOffer`."""
        # already encoded
        return CommandOffer(Raw(encode(command)), overdue, tuple(map(Raw, self.attachments(command))))  # type: ignore[arg-type]

    def _salted(self, text: Callable[[int], bytes]) -> SaltedDigest:
        disclosure = Disclosure(Raw(text(self._text_room)), "0" * 32)
        self._disclosures[disclosure.salted.digest] = disclosure.line
        return disclosure.salted

    # Building typical messages.

    def make(self, kind: Any) -> Any:
        """Return a typical value of a type for the current cluster state."""
        return self._make(_info_of(kind), "")

    def _make(self, info: Any, name: str) -> Any:
        match info:
            case inspect.StructType():
                return self._make_struct(info)
            case inspect.UnionType():
                return self._make(_first_non_none(info), name)
            case inspect.VarTupleType():
                return tuple(self._make(info.item_type, name) for _ in range(info.min_length or 0))
            case inspect.DictType():
                return {self.name: self._make(info.value_type, name)}
            case inspect.BytesType():
                return bytes(info.min_length or 0)
            case inspect.RawType():
                return Raw(b"{}")
            case inspect.BoolType():
                return False
            case inspect.LiteralType():
                return info.values[0]
            case inspect.EnumType():
                return next(iter(info.cls))
            case inspect.IntType():
                return self._now.get((name, int), 0)
            case inspect.StrType():
                return self._now.get((name, str)) or self._unique_string(info)
        raise TypeError(f"Cannot generate a value of type {info!r:.200}. Add a case to MessageGenerator._make.")

    def _make_struct(self, info: Any) -> Any:
        kind = _class_of(info)
        record = next((_first_non_none(field.type) for field in info.fields if field.name == "record"), None)
        if kind is DeviceSigned:
            return DeviceSigned.by(self._key, self._make(record, "record"))
        if kind is Signed:
            return self.sign(self._make(record, "record"))
        known: Any = self._newest.get((kind, _class_of(record) if record is not None else type(None)))
        if record is not None and known is not None:
            return known  # a single signer cannot create a quorum certificate
        if hasattr(kind, "matches_root") and known is not None:  # a batch or a ballot
            return self._signed_with_items(known, [self._renewed(item) for item in known.items])
        statements = {field.name: getattr(known, field.name, None) for field in info.fields if field.required}
        signed = {name: statement for name, statement in statements.items() if isinstance(statement, Signed)}
        if len(signed) > 1:  # related statements must have the same signer
            signer = next(iter(signed.values())).signer
            names = {name: self.name for name in known.__struct_fields__ if getattr(known, name) == signer}
            return replace(known, **names, **{name: self.sign(statement.record) for name, statement in signed.items()})
        kept = () if known is None else _KEPT
        fields = {
            field.name: self._make_field(field, known) for field in info.fields if not isinstance(field.type, kept)
        }
        return kind(**fields) if known is None else replace(known, **fields)

    def _make_field(self, field: Any, known: Any) -> Any:
        """Build a field's value, omitting an optional field if the last observed struct of this type did."""
        if field.required:
            return self._make(field.type, field.name)
        if isinstance(field.type, inspect.UnionType) and (known is None or getattr(known, field.name) is not None):
            return self._last_observed(field.type)
        if known is not None:
            return getattr(known, field.name)
        return field.default_factory() if callable(field.default_factory) else field.default

    def _last_observed(self, info: Any) -> Any:
        """Return the most recently observed struct of a type, or None."""
        if not isinstance(_first_non_none(info), inspect.StructType):
            return None
        fields = {field.name: field.type for field in _first_non_none(info).fields}
        record = _class_of(_first_non_none(fields["record"])) if "record" in fields else type(None)
        return self._newest.get((_class_of(_first_non_none(info)), record))

    def _signed_with_items(self, template: Any, items: list[Any]) -> Any:
        """Return a copy of a batch or ballot with different items, signed with the generator's key."""
        return type(template).by(self.name, self._key, template.record.cluster, template.record.epoch, tuple(items))

    def _renewed(self, item: Any) -> Any:
        """Return a copy of a proposal or vote as a new item from the generator's signer."""
        names = {name: self.name for name in item.__struct_fields__ if getattr(item, name) in self._voters}
        if "request_id" in item.__struct_fields__:
            names["request_id"] = f"forged-{self.name}-{next(self._count)}"
        if isinstance(item, Vote):
            return replace(item, height=0)  # a copied early vote would be ignored and test nothing
        return replace(item, **names)

    def _unique_string(self, info: Any) -> str:
        """Return a new string that matches the type's pattern, or the signer's name if no hex string matches."""
        text = f"{next(self._count):064x}"
        return next(
            (candidate for candidate in (text, text[32:]) if re.search(info.pattern or "", candidate)), self.name
        )

    # Building variations.

    def changes(self, kind: Any, value: Any) -> dict[str, Make]:
        """Return a function for each single-field variation of a value that its type allows, by variation name."""
        variations: dict[str, Make] = {}
        for name, make in self._changes(_info_of(kind), value):
            variations.setdefault(name.replace("record.", ""), partial(self._sealed, value, make))
        return variations

    def _changes(self, info: Any, value: Any) -> Iterator[tuple[str, Make]]:
        """Yield the name of each variation of a value, with a function that builds it.

        Names grow as the recursion returns. A variation of the value itself starts with a space, as in " next", so that
        `_path` can tell it from a field name and join the parts to "header.height next".
        """
        match info:
            case inspect.StructType():
                for field in info.fields:
                    for name, make in self._changes(field.type, getattr(value, field.name)):
                        yield _path(field.name, name), partial(_with, value, field.name, make)
            case inspect.UnionType():
                yield from self._changes_of_union(info, value)
            case inspect.VarTupleType():
                yield from self._changes_of_list(info, value)
            case inspect.DictType():
                yield from self._changes_of_dict(info, value)
            case inspect.IntType():
                yield from ((f" {name}", partial(_bounded, info, change, value)) for name, change in self._numbers())
            case inspect.StrType():
                yield from self._changes_of_text(info, value)
            case inspect.BytesType():
                yield " wrong", lambda: bytes(len(value))
            case inspect.BoolType():
                yield " turned", lambda: not value
            case inspect.LiteralType():
                yield from (
                    (f" {literal}", lambda literal=literal: literal) for literal in info.values if literal != value
                )
            case inspect.EnumType():
                yield from ((f" {other.name}", partial(info.cls, other)) for other in info.cls if other != value)
            case inspect.RawType():
                for name, text in EXPENSIVE_JSON.items():
                    yield f" {name}", lambda text=text: Raw(text(self._text_room))  # type: ignore[misc]
                if bytes(value).endswith(b"]"):
                    yield " padded", lambda: Raw(bytes(value)[:-1] + b",0" * (self._text_room // 2) + b"]")

    def _numbers(self) -> Iterator[tuple[str, Callable[[int], int]]]:
        """Yield the named variations of an integer.

        For a view number, "at its next turn" and "far ahead" are views that the signer coordinates.
        """
        place = self._voters.index(self.name) if self.name in self._voters else 0
        count = len(self._voters)
        yield "before", lambda now: now - 1
        yield "next", lambda now: now + 1
        yield "at its next turn", lambda now: now + 1 + (place - now - 1) % count
        yield "far ahead", lambda now: (now // count + 1_000_000) * count + place
        yield "zero", lambda _: 0
        yield "the largest", lambda _: MAX_INTEGER

    def _changes_of_union(self, info: Any, value: Any) -> Iterator[tuple[str, Make]]:
        """Yield the variations of a union or optional value."""
        if value is None:
            yield " there", lambda: self._last_observed(info) or self._make(info, "")
            if isinstance(_first_non_none(info), inspect.StructType) and _class_of(_first_non_none(info)) is Signed:
                own = self._make(info, "")  # not observed recently, such as an attestation in a busy cluster
                yield from (
                    (name, partial(self._sealed, own, make)) for name, make in self._changes(_first_non_none(info), own)
                )
        elif any(isinstance(member, inspect.NoneType) for member in info.types):
            yield " left out", lambda: None
        if isinstance(value, SaltedDigest):  # also vary the evidence behind the digest
            yield from ((f" {name}", partial(self._salted, text)) for name, text in EXPENSIVE_JSON.items())
            yield " inline", lambda: Inline(Raw(EXPENSIVE_JSON["of large numbers"](self._text_room)))
        member = next((member for member in info.types if _is_of(member, value)), None)
        if member is not None:
            yield from self._changes(member, value)

    def _changes_of_list(self, info: Any, value: Any) -> Iterator[tuple[str, Make]]:
        item = value[0] if value else self._make(info.item_type, "")
        if value:
            yield " empty", tuple
            for name, make in self._changes(info.item_type, value[0]):
                yield _path("", name), lambda make=make: (make(), *value[1:])  # type: ignore[misc]
        yield " filled", lambda: self._filled(info, lambda _: item)
        if info.max_length:
            least = Raw(b"0") if isinstance(item, Raw) else item
            yield " overfull", lambda: (least,) * (self.max_bytes // (len(encode(least)) + 1))
        if isinstance(item, Signed):  # a receiver may verify only new statements in its own name
            ahead = (
                _with_distinct_leaf(item, ("record", "epoch"), 1) if "epoch" in item.record.__struct_fields__ else item
            )
            theirs = replace(ahead, signer=self._voters[-1])
            yield " filled, in another's name", lambda: self._filled(info, lambda _: theirs)
        for name, path in _leaves(info.item_type, item):
            yield (
                f" filled, each another {name}",
                lambda path=path: self._filled(info, partial(_with_distinct_leaf, item, path)),  # type: ignore[misc]
            )

    def _filled(self, info: Any, item: Callable[[int], Any]) -> tuple[Any, ...]:
        """Return as many items as the type's length limit and `max_bytes` allow."""
        count = max(1, self.max_bytes // (getattr(item(0), "length", len(encode(item(0)))) + 2))
        return tuple(item(number) for number in range(min(count, info.max_length or count)))

    def _changes_of_dict(self, info: Any, value: dict[str, Any]) -> Iterator[tuple[str, Make]]:
        wrong = bytes(64)
        most = info.max_length or self.max_bytes // 100
        yield " empty", dict
        yield " filled", lambda: value | {f"z{number}": wrong for number in range(most - len(value))}
        yield " overfull", lambda: value | {f"z{number}": wrong for number in range(self.max_bytes // 102)}
        yield " with its own", lambda: value | {self.name: wrong}
        yield " one less", lambda: dict(list(value.items())[1:])
        yield " last one wrong", lambda: value | {max(value, default=self.name): wrong}

    def _changes_of_text(self, info: Any, value: str) -> Iterator[tuple[str, Make]]:
        if info.pattern is None:
            yield " empty", str
            yield " long", lambda: "x" * (info.max_length or self._text_room)
        elif value in self._voters:
            yield " another's", lambda: next(name for name in self._voters if name not in (value, self.name))
            yield " nobody's", lambda: "nobody"
        else:
            yield " another", lambda: self._unique_string(info)

    @property
    def _text_room(self) -> int:
        return min(self.max_bytes, EVIDENCE_SIZE_BYTES) if self.max_bytes <= MAX_COMMAND_BYTES else self.max_bytes

    # Restoring consistency after a change.

    def _sealed(self, before: Any, make: Make) -> Any:
        """Apply a change, update the digests that refer to the changed parts, and sign the result where possible."""
        after = make()
        for _ in range(3):  # digests can be nested
            digests = {old: new for old, new in _digests(before, after) if old != new}
            if digests:
                after = _relinked(after, digests)
        return self._seal(after, before)

    def _seal(self, value: Any, before: Any) -> Any:
        """Sign each part of a value that differs from `before`."""
        if not hasattr(value, "__struct_fields__") or type(value) is not type(before) or value == before:
            return value
        if isinstance(value, Signed):
            return value if value.record == before.record else self.sign(self._seal(value.record, before.record))
        if isinstance(value, DeviceSigned) and value.record != before.record:
            return DeviceSigned.by(self._key, value.record)
        if isinstance(value, SignedVerdicts) and value.verdicts != before.verdicts:
            return SignedVerdicts.by(self._key, self._now["cluster", str], value.verdicts)
        if hasattr(value, "matches_root") and value.items != before.items:
            return self._signed_with_items(value, list(value.items))
        parts = {name: self._seal(getattr(value, name), getattr(before, name)) for name in value.__struct_fields__}
        return replace(value, **parts)


_KEPT: Final = (inspect.VarTupleType, inspect.DictType, inspect.BytesType, inspect.RawType, inspect.BoolType)
"""The field types whose values are copied unchanged from an observed message."""


def _path(part: str, rest: str) -> str:
    return f"{part}{'' if rest[0] in ' .' else '.'}{rest}"


def _bounded(info: Any, change: Callable[[int], int], now: int) -> int:
    """Apply a change to an integer and clamp the result to the range of its type."""
    return max(info.ge or 0, min(change(now), info.le or MAX_INTEGER))


def _with(value: Any, name: str, make: Make) -> Any:
    changed = replace(value, **{name: make()})
    # Only governance proposals may have inline evidence. With another action, the proposal would be rejected unread.
    return replace(changed, action=GOVERNANCE) if isinstance(getattr(changed, name), Inline) else changed


def _leaves(info: Any, value: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the name and field path of each integer and pattern-constrained string in a value."""
    if isinstance(info, inspect.StructType):
        for field in info.fields:
            yield from _leaves(field.type, getattr(value, field.name), (*path, field.name))
    elif isinstance(info, inspect.UnionType):
        yield from (leaf for member in info.types if _is_of(member, value) for leaf in _leaves(member, value, path))
    elif isinstance(info, inspect.IntType) or (isinstance(info, inspect.StrType) and info.pattern):
        yield path[-1] if path else "item", path


def _with_distinct_leaf(value: Any, path: tuple[str, ...], number: int) -> Any:
    """Return a copy of a value in which the integer or digest at `path` is unique for each `number`."""
    if path:
        return replace(value, **{path[0]: _with_distinct_leaf(getattr(value, path[0]), path[1:], number)})
    return value + 4 * number if isinstance(value, int) else f"{number:064x}"[-max(len(value), 12) :]


def _digests(before: Any, after: Any) -> Iterator[tuple[str, str]]:
    """Yield the old and new digest of each part of a changed value."""
    if isinstance(before, Raw) and isinstance(after, Raw):
        yield sha256(before).hexdigest(), sha256(after).hexdigest()
    if not isinstance(before, Struct) or type(after) is not type(before) or before == after:
        return
    for name in ("hash", "digest"):
        if isinstance(getattr(before, name, None), str):
            yield getattr(before, name), getattr(after, name)
    for name in before.__struct_fields__:
        yield from _digests(getattr(before, name), getattr(after, name))


def _relinked(value: Any, digests: dict[str, str]) -> Any:
    """Return a copy of a value with digests replaced according to a mapping."""
    if isinstance(value, Struct):
        return replace(value, **{name: _relinked(getattr(value, name), digests) for name in value.__struct_fields__})
    return digests.get(value, value) if isinstance(value, str) else value
