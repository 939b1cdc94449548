"""Makes every kind of message and record out of its type and of what is at issue, and changes every part of it.

Nothing here knows the kinds: they are read off the types (`msgspec.inspect`), so that a new one is made, changed and
sent on the day on which it is written. What a forger says is well formed, and signed with its own key wherever that is
possible. What it can only pass on, such as certificates, is what it has heard.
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

from replication._util.codec import decode, encode, type_tag
from replication._util.limits import MAX_INTEGER
from replication.consensus.approval import GOVERNANCE
from replication.crypto.keys import Signer
from replication.errors import ReplicationError
from replication.ordering.application import Body
from replication.ordering.limits import MAX_COMMAND_BYTES
from replication.ordering.messages import CommandOffer
from replication.schema.permits import SignedVerdicts
from replication.schema.records import DeviceSigned, Disclosure, Inline, SaltedDigest, Signed, Vote

Make = Callable[[], Any]


# ------------------------------------------------------------------------------------------------------- what there is


def kinds(annotation: Any) -> dict[str, Any]:
    """The kinds of value that a type stands for, by name: each of a union, and a generic one for each parameter."""
    found: dict[str, Any] = {}
    for kind in typing.get_args(annotation) if _is_union(annotation) else (annotation,):
        generic = typing.get_origin(kind) or kind
        parameters = getattr(generic, "__parameters__", ())
        if not parameters:
            found[type_tag(kind)] = kind
            continue
        (choice,) = typing.get_args(kind) or (parameters[0].__bound__,)
        for one in typing.get_args(choice) or (choice,):
            found[f"{type_tag(generic)} {type_tag(one)}"] = generic[one]
    return found


def kind_of(value: Any) -> str:
    """The name of a value's kind."""
    name = type_tag(type(value))
    return f"{name} {type_tag(type(value.record))}" if getattr(type(value), "__parameters__", ()) else name


def _is_union(annotation: Any) -> bool:
    return bool(typing.get_args(annotation)) and not hasattr(typing.get_origin(annotation), "__struct_fields__")


@cache
def _info_of(kind: Any) -> Any:
    return inspect.type_info(kind)


def _class_of(info: Any) -> Any:
    return typing.get_origin(info.cls) or info.cls


def _sort_of(value: Struct) -> Any:
    """What two values have in common that can stand for each other."""
    return type(value), type(value.record if "record" in value.__struct_fields__ else None)  # type: ignore[attr-defined]


def _is_of(info: Any, value: Any) -> bool:
    """Whether a value is of this one of several types."""
    if not isinstance(info, inspect.StructType) or not isinstance(value, Struct):
        return not isinstance(info, inspect.StructType | inspect.NoneType) and not isinstance(value, Struct)
    fields = {field.name: field.type for field in info.fields}
    record = fields.get("record")
    return isinstance(value, _class_of(info)) and (record is None or _is_one_of(record, getattr(value, "record", None)))


def _is_one_of(info: Any, value: Any) -> bool:
    return any(_is_of(one, value) for one in (info.types if isinstance(info, inspect.UnionType) else (info,)))


def _some(info: Any) -> Any:
    """The type itself, or the first of several that is something."""
    if isinstance(info, inspect.UnionType):
        return next(one for one in info.types if not isinstance(one, inspect.NoneType))
    return info


def parts_of(value: Any, but_of: str) -> Iterator[Struct]:
    """A value and all that is in it, commands that it carries as text too, but nothing that this one has said."""
    if isinstance(value, Struct) and getattr(value, "signer", "") != but_of:
        yield value
        for name in value.__struct_fields__:
            yield from parts_of(getattr(value, name), but_of)
    elif isinstance(value, tuple):
        for item in value[:4]:
            yield from parts_of(item, but_of)
    elif isinstance(value, Raw):
        for kind in (Body, tuple[Body, ...]):
            try:
                yield from parts_of(decode(bytes(value), kind), but_of)  # type: ignore[arg-type]  # a union is no type
            except ReplicationError:
                continue  # evidence, or nothing that can be read


# ------------------------------------------------------------------------------------------------------- what is dear


def _object(item: bytes, size: int) -> bytes:
    """A JSON object with as many of these as there is room for."""
    return b'{"a":[' + b",".join([item] * (size // (len(item) + 1))) + b"]}"


DEAR: Final[dict[str, Callable[[int], bytes]]] = {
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
"""Canonical JSON of a size that may take long to read."""

MOST_EVIDENCE: Final = 60_000
"""Bytes of JSON in a command: more is refused for its size."""


# ------------------------------------------------------------------------------------------------------ what is changed


class Forger:
    """What somebody can say who has this name and key, and has heard so much. `voters` are those of the cluster, in
    their order. Things are filled up to `room` bytes.
    """

    def __init__(self, name: str, key: Signer, voters: tuple[str, ...]) -> None:
        self.name = name
        self.room = MOST_EVIDENCE
        self._key = key
        self._voters = voters
        self._newest: dict[Any, Any] = {}
        self._now: dict[tuple[str, type], Any] = {}
        self._count = itertools.count(1)
        self._disclosures: dict[str, bytes] = {}

    def as_(self, name: str, key: Signer, voters: tuple[str, ...] = ()) -> Forger:
        """Somebody else who has heard the same; among other `voters`, if they are given."""
        other = Forger(name, key, voters or self._voters)
        other._newest, other._now = dict(self._newest), dict(self._now)
        other._disclosures = dict(self._disclosures)
        return other

    def hear(self, message: Struct) -> None:
        """Learn from what others say: the newest of each sort, and the newest value of each plain field. What comes
        first in a message is what it is about; what follows may be older.
        """
        for part in reversed(list(parts_of(message, self.name))):
            if _sort_of(part) not in self._newest or any(getattr(part, name) != () for name in part.__struct_fields__):
                self._newest[_sort_of(part)] = part
            self._disclosures |= {one.salted.digest: one.line for one in getattr(part, "attachments", ())}
            for name in (*part.__struct_fields__, "digest"):
                value = getattr(part, name, None)
                if isinstance(value, int | str):
                    self._now[name, type(value)] = value

    def sign(self, record: Any) -> Signed:
        return Signed.by(self.name, self._key, record)

    def attachments(self, said: Any) -> list[bytes]:
        """What belongs beside a command, as far as it has heard or made it."""
        digests = (getattr(proposal.evidence, "digest", "") for proposal in getattr(said, "proposals", ()))
        return [self._disclosures[digest] for digest in digests if digest in self._disclosures]

    def offer(self, said: Any, *, overdue: bool = False) -> CommandOffer:
        """The offer of a command, with its attachments."""
        return CommandOffer(Raw(encode(said)), overdue, tuple(map(Raw, self.attachments(said))))  # type: ignore[arg-type]  # as text

    def _salted(self, text: Callable[[int], bytes]) -> SaltedDigest:
        disclosure = Disclosure(Raw(text(self._text_room)), "0" * 32)
        self._disclosures[disclosure.salted.digest] = disclosure.line
        return disclosure.salted

    # Making.

    def make(self, kind: Any) -> Any:
        """What it would say of this kind now."""
        return self._make(_info_of(kind), "")

    def _make(self, info: Any, name: str) -> Any:
        match info:
            case inspect.StructType():
                return self._make_struct(info)
            case inspect.UnionType():
                return self._make(_some(info), name)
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
                return self._now.get((name, str)) or self._another(info)
        raise TypeError(f"nobody has said yet how to make {info!r:.200}")

    def _make_struct(self, info: Any) -> Any:
        kind = _class_of(info)
        record = next((_some(field.type) for field in info.fields if field.name == "record"), None)
        if kind is DeviceSigned:
            return DeviceSigned.by(self._key, self._make(record, "record"))
        if kind is Signed:
            return self.sign(self._make(record, "record"))
        known: Any = self._newest.get((kind, _class_of(record) if record is not None else type(None)))
        if record is not None and known is not None:
            return known  # of a quorum: nobody can say that alone
        if hasattr(kind, "is_rooted") and known is not None:
            return self._rooted(known, [self._renewed(item) for item in known.items])
        statements = {field.name: getattr(known, field.name, None) for field in info.fields if field.required}
        said = {name: one for name, one in statements.items() if isinstance(one, Signed)}
        if len(said) > 1:  # they belong together
            whose = next(iter(said.values())).signer
            names = {name: self.name for name in known.__struct_fields__ if getattr(known, name) == whose}
            return replace(known, **names, **{name: self.sign(one.record) for name, one in said.items()})
        kept = () if known is None else _KEPT
        made = {field.name: self._make_field(field, known) for field in info.fields if not isinstance(field.type, kept)}
        return kind(**made) if known is None else replace(known, **made)

    def _make_field(self, field: Any, known: Any) -> Any:
        """A field. An optional part is there if it was there when somebody said the like."""
        if field.required:
            return self._make(field.type, field.name)
        if isinstance(field.type, inspect.UnionType) and (known is None or getattr(known, field.name) is not None):
            return self._passed_on(field.type)
        return getattr(known, field.name) if known is not None else field.default

    def _passed_on(self, info: Any) -> Any:
        """The newest that others have said of this."""
        if not isinstance(_some(info), inspect.StructType):
            return None
        fields = {field.name: field.type for field in _some(info).fields}
        record = _class_of(_some(fields["record"])) if "record" in fields else type(None)
        return self._newest.get((_class_of(_some(info)), record))

    def _rooted(self, like: Any, items: list[Any]) -> Any:
        """The same with other items, under a signature of its own."""
        return type(like).by(self.name, self._key, like.record.cluster, like.record.epoch, tuple(items))

    def _renewed(self, item: Any) -> Any:
        """The same as a new wish of its own."""
        names = {name: self.name for name in item.__struct_fields__ if getattr(item, name) in self._voters}
        if "request_id" in item.__struct_fields__:
            names["request_id"] = f"forged-{self.name}-{next(self._count)}"
        if isinstance(item, Vote):
            return replace(item, height=0)  # the copy of an early vote would be void, and so test nothing
        return replace(item, **names)

    def _another(self, info: Any) -> str:
        """A text that nobody has said yet."""
        text = f"{next(self._count):064x}"
        return next((one for one in (text, text[32:]) if re.search(info.pattern or "", one)), self.name)

    # Changing.

    def changes(self, kind: Any, value: Any) -> dict[str, Make]:
        """Every change of one part of a value that its type allows, by name. Each is made when it is asked for."""
        found: dict[str, Make] = {}
        for name, make in self._changes(_info_of(kind), value):
            found.setdefault(name.replace("record.", ""), partial(self._sealed, value, make))
        return found

    def _changes(self, info: Any, value: Any) -> Iterator[tuple[str, Make]]:
        match info:
            case inspect.StructType():
                for field in info.fields:
                    for name, make in self._changes(field.type, getattr(value, field.name)):
                        yield _path(field.name, name), partial(_with, value, field.name, make)
            case inspect.UnionType():
                yield from self._changes_of_choice(info, value)
            case inspect.VarTupleType():
                yield from self._changes_of_list(info, value)
            case inspect.DictType():
                yield from self._changes_of_names(info, value)
            case inspect.IntType():
                yield from ((f" {name}", partial(_bounded, info, change, value)) for name, change in self._numbers())
            case inspect.StrType():
                yield from self._changes_of_text(info, value)
            case inspect.BytesType():
                yield " wrong", lambda: bytes(len(value))
            case inspect.BoolType():
                yield " turned", lambda: not value
            case inspect.LiteralType():
                yield from ((f" {one}", lambda one=one: one) for one in info.values if one != value)
            case inspect.EnumType():
                yield from ((f" {other.name}", partial(info.cls, other)) for other in info.cls if other != value)
            case inspect.RawType():
                for name, text in DEAR.items():
                    yield f" {name}", lambda text=text: Raw(text(self._text_room))  # type: ignore[misc]
                if bytes(value).endswith(b"]"):
                    yield " padded", lambda: Raw(bytes(value)[:-1] + b",0" * (self._text_room // 2) + b"]")

    def _numbers(self) -> Iterator[tuple[str, Callable[[int], int]]]:
        """Of a view, the third is the next that this voter coordinates, and the fourth one far away."""
        place = self._voters.index(self.name) if self.name in self._voters else 0
        count = len(self._voters)
        yield "before", lambda now: now - 1
        yield "next", lambda now: now + 1
        yield "at its next turn", lambda now: now + 1 + (place - now - 1) % count
        yield "far ahead", lambda now: (now // count + 1_000_000) * count + place
        yield "zero", lambda _: 0
        yield "the largest", lambda _: MAX_INTEGER

    def _changes_of_choice(self, info: Any, value: Any) -> Iterator[tuple[str, Make]]:
        """Of several types, or of what may be left out."""
        if value is None:
            yield " there", lambda: self._passed_on(info) or self._make(info, "")
            if isinstance(_some(info), inspect.StructType) and _class_of(_some(info)) is Signed:
                own = self._make(info, "")  # nobody has said it lately, such as FRESH in a busy cluster
                yield from ((name, partial(self._sealed, own, make)) for name, make in self._changes(_some(info), own))
        elif any(isinstance(one, inspect.NoneType) for one in info.types):
            yield " left out", lambda: None
        if isinstance(value, SaltedDigest):  # the text behind it is a part too
            yield from ((f" {name}", partial(self._salted, text)) for name, text in DEAR.items())
            yield " inline", lambda: Inline(Raw(DEAR["of large numbers"](self._text_room)))
        one = next((one for one in info.types if _is_of(one, value)), None)
        if one is not None:
            yield from self._changes(one, value)

    def _changes_of_list(self, info: Any, value: Any) -> Iterator[tuple[str, Make]]:
        item = value[0] if value else self._make(info.item_type, "")
        if value:
            yield " empty", tuple
            for name, make in self._changes(info.item_type, value[0]):
                yield _path("", name), lambda make=make: (make(), *value[1:])  # type: ignore[misc]
        yield " filled", lambda: self._filled(info, lambda _: item)
        if info.max_length:
            least = Raw(b"0") if isinstance(item, Raw) else item
            yield " overfull", lambda: (least,) * (self.room // (len(encode(least)) + 1))
        if isinstance(item, Signed):  # a receiver may check only what bears its own name, and is news to it
            ahead = _apart(item, ("record", "epoch"), 1) if "epoch" in item.record.__struct_fields__ else item
            theirs = replace(ahead, signer=self._voters[-1])
            yield " filled, in another's name", lambda: self._filled(info, lambda _: theirs)
        for name, path in _leaves(info.item_type, item):
            yield f" filled, each another {name}", lambda path=path: self._filled(info, partial(_apart, item, path))  # type: ignore[misc]

    def _filled(self, info: Any, item: Callable[[int], Any]) -> tuple[Any, ...]:
        """As many items as the type takes, or as there is room for."""
        count = max(1, self.room // (getattr(item(0), "length", len(encode(item(0)))) + 2))
        return tuple(item(number) for number in range(min(count, info.max_length or count)))

    def _changes_of_names(self, info: Any, value: dict[str, Any]) -> Iterator[tuple[str, Make]]:
        wrong = bytes(64)
        most = info.max_length or self.room // 100
        yield " empty", dict
        yield " filled", lambda: value | {f"z{number}": wrong for number in range(most - len(value))}
        yield " overfull", lambda: value | {f"z{number}": wrong for number in range(self.room // 102)}
        yield " with its own", lambda: value | {self.name: wrong}
        yield " one less", lambda: dict(list(value.items())[1:])
        yield " last one wrong", lambda: value | {max(value): wrong}

    def _changes_of_text(self, info: Any, value: str) -> Iterator[tuple[str, Make]]:
        if info.pattern is None:
            yield " empty", str
            yield " long", lambda: "x" * (info.max_length or self._text_room)
        elif value in self._voters:
            yield " another's", lambda: next(name for name in self._voters if name not in (value, self.name))
            yield " nobody's", lambda: "nobody"
        else:
            yield " another", lambda: self._another(info)

    @property
    def _text_room(self) -> int:
        return min(self.room, MOST_EVIDENCE) if self.room <= MAX_COMMAND_BYTES else self.room

    # What belongs together after a change.

    def _sealed(self, before: Any, make: Make) -> Any:
        """A changed value in which digests name what they named before, and which is signed where it can be."""
        after = make()
        for _ in range(3):  # a digest in what has a digest itself
            digests = {old: new for old, new in _digests(before, after) if old != new}
            if digests:
                after = _relinked(after, digests)
        return self._seal(after, before)

    def _seal(self, value: Any, before: Any) -> Any:
        """Sign again what was changed."""
        if not hasattr(value, "__struct_fields__") or type(value) is not type(before) or value == before:
            return value
        if isinstance(value, Signed):
            return value if value.record == before.record else self.sign(self._seal(value.record, before.record))
        if isinstance(value, DeviceSigned) and value.record != before.record:
            return DeviceSigned.by(self._key, value.record)
        if isinstance(value, SignedVerdicts) and value.verdicts != before.verdicts:
            return SignedVerdicts.by(self._key, self._now["cluster", str], value.verdicts)
        if hasattr(value, "is_rooted") and value.items != before.items:
            return self._rooted(value, list(value.items))
        parts = {name: self._seal(getattr(value, name), getattr(before, name)) for name in value.__struct_fields__}
        return replace(value, **parts)


_KEPT: Final = (inspect.VarTupleType, inspect.DictType, inspect.BytesType, inspect.RawType, inspect.BoolType)
"""Types of fields that stay as somebody has said them."""


def _path(part: str, rest: str) -> str:
    return f"{part}{'' if rest[0] in ' .' else '.'}{rest}"


def _bounded(info: Any, change: Callable[[int], int], now: int) -> int:
    """A number that is changed as far as the type takes it."""
    return max(info.ge or 0, min(change(now), info.le or MAX_INTEGER))


def _with(value: Any, name: str, make: Make) -> Any:
    changed = replace(value, **{name: make()})
    # Only a change of voters may have its evidence inline: under another action it would not even be read.
    return replace(changed, action=GOVERNANCE) if isinstance(getattr(changed, name), Inline) else changed


def _leaves(info: Any, value: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[str, tuple[str, ...]]]:
    """The numbers and digests in a value, each with the way there."""
    if isinstance(info, inspect.StructType):
        for field in info.fields:
            yield from _leaves(field.type, getattr(value, field.name), (*path, field.name))
    elif isinstance(info, inspect.UnionType):
        yield from (leaf for one in info.types if _is_of(one, value) for leaf in _leaves(one, value, path))
    elif isinstance(info, inspect.IntType) or (isinstance(info, inspect.StrType) and info.pattern):
        yield path[-1], path


def _apart(value: Any, path: tuple[str, ...], number: int) -> Any:
    """The same with another number or digest at the end of a way."""
    if path:
        return replace(value, **{path[0]: _apart(getattr(value, path[0]), path[1:], number)})
    return value + 4 * number if isinstance(value, int) else f"{number:064x}"[-max(len(value), 12) :]


def _digests(before: Any, after: Any) -> Iterator[tuple[str, str]]:
    """The digests of all parts, before a change and after it."""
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
    """The same with other digests."""
    if isinstance(value, Struct):
        return replace(value, **{name: _relinked(getattr(value, name), digests) for name in value.__struct_fields__})
    return digests.get(value, value) if isinstance(value, str) else value
