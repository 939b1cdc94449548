"""Mutations of valid inputs at the level of bytes, JSON values and protobuf fields.

Changing bytes tests a parser, but usually breaks the syntax, so the input never reaches the validation behind it. The
mutations of JSON and protobuf therefore keep the structure, and replace single values with awkward ones such as the
largest integers, lone surrogates and very long strings. Each target in `targets` names the mutation for its format.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from replication._util.codec import encode

MAX_INPUT_BYTES: Final = 5 * 1024 * 1024
"""The size limit of a fuzz input, slightly above the largest message that a node passes to a decoder."""

_NUMBERS: Final = (
    0, 1, -1, 2, 3, 127, 128, 255, 65_535, 2**31, 2**32 - 1, 2**53 - 1, 2**53, 2**63 - 1, 2**63, 2**64 - 1,
)  # fmt: skip
_TOKENS: Final = (
    b"\x00", b"\xff", b"\x80", b"\n", b"\r\n", b"\xef\xbb\xbf", b"\xed\xa0\x80", b"{", b"}", b"[", b"]", b'"', b'"""',
    b"'", b",", b":", b"=", b"#", b"\\", b"\\u0000", b"\\ud800", b"null", b"true", b"NaN", b"Infinity", b"-0", b"1e999",
    b"-1", b"0.1", b"1E400", b"9" * 25, b"9" * 5_000, b"[" * 3_000, b'{"a":' * 2_000, b"a." * 2_000 + b"a = 1",
    b"0x" + b"f" * 4_000, b"1979-05-27T07:32:00Z", b"07:32:00", b"nan", b"+inf", b"0o7", b"1_000",
    b"\xff" * 9 + b"\x01", b"\x0c" * 200, b"-----BEGIN CERTIFICATE-----", b"..", b"/", b"%", b"node-1", b"0" * 64,
)  # fmt: skip
_VALUES: Final[tuple[Any, ...]] = (
    None, True, False, 0, -1, 0.5, -0.0, 1e21, 1e300, 2**53, 2**63, -(2**63), 10**400, "", "a", "0" * 64, "F" * 64, "ä",
    "\x00", "\ud800", "x" * 70_000, "1/2", "1/0", "9" * 30, [], {}, [[]], [None], {"": None}, {"a": 1}, [1] * 300,
)  # fmt: skip
_WORDS: Final = (
    "", "a", "..", "node-1", "x" * 64, "x" * 65, "x" * 1_025, "é" * 600, "\x00", " ", "{}", "[]", "{", '{"a":1e999}',
    '{"a":1,"a":2}', '{"a":NaN}', '{"a":"\\ud800"}', "null", "[" * 5_000, '{"a":' * 40 + "1" + "}" * 40,
    '{"a":' + "9" * 5_000 + "}", "prop-0001", "prop-99999", "٣", "²",
)  # fmt: skip


def random_bytes(rng: Random) -> bytes:
    """Return random bytes of a random length."""
    return rng.randbytes(rng.choice((0, 1, 2, 3, 8, 40, 200, 3_000)))


# --------------------------------------------------------------------------------------------------------------- bytes


def mutate_bytes(text: bytes, rng: Random, corpus: Sequence[bytes]) -> bytes:
    """Return the input with a few random byte-level mutations, which may splice in parts of `corpus`."""
    for _ in range(rng.choice((1, 1, 1, 2, 3, 8))):
        start = rng.randint(0, len(text))
        end = min(len(text), start + rng.choice((1, 2, 4, 8, 32, 200)))
        text = rng.choice(_EDITS)(text, start, end, rng, corpus)
    return text[:MAX_INPUT_BYTES]


def _flip(text: bytes, start: int, _end: int, rng: Random, _corpus: Sequence[bytes]) -> bytes:
    return text[:start] + bytes(byte ^ 1 << rng.randrange(8) for byte in text[start : start + 1]) + text[start + 1 :]


def _splice(text: bytes, start: int, _end: int, rng: Random, corpus: Sequence[bytes]) -> bytes:
    other = rng.choice(corpus)
    return text[:start] + other[rng.randint(0, len(other)) :]


def _digit(text: bytes, start: int, _end: int, rng: Random, _corpus: Sequence[bytes]) -> bytes:
    """Replace a digit with a random digit, which keeps numbers and hex strings well-formed."""
    at = next((at for at in range(start, min(start + 50, len(text))) if text[at : at + 1].isdigit()), None)
    return text if at is None else text[:at] + str(rng.randrange(10)).encode() + text[at + 1 :]


_Edit = Callable[[bytes, int, int, Random, Sequence[bytes]], bytes]
_EDITS: Final[tuple[_Edit, ...]] = (
    _flip,
    _flip,
    _splice,
    _digit,
    lambda text, start, end, rng, _: text[:start] + rng.choice(_TOKENS) + text[start:],
    lambda text, start, end, rng, _: text[:start] + rng.choice(_TOKENS) + text[end:],
    lambda text, start, end, rng, _: text[:start] + text[end:],
    lambda text, start, end, rng, _: text[:end] + text[start:end] * rng.choice((1, 1, 2, 100)) + text[end:],
    lambda text, start, end, rng, _: text[:start],
)


# ---------------------------------------------------------------------------------------------------------------- JSON


def mutate_json(text: bytes, rng: Random) -> bytes:
    """Return a JSON document with a few mutated values, usually in canonical form."""
    tree: Any = json.loads(text)
    for _ in range(rng.choice((1, 1, 1, 2, 3))):
        tree = _mutate_tree(tree, rng)
    if rng.random() < 0.9:
        try:
            return encode(tree)
        except (ValueError, OverflowError, RecursionError, TypeError):
            pass  # The mutated value has no canonical encoding.
    return json.dumps(tree, indent=rng.choice((None, 1)), ensure_ascii=rng.random() < 0.5).encode(
        "utf-8", "surrogatepass"
    )


def _mutate_tree(tree: Any, rng: Random) -> Any:
    if not isinstance(tree, dict | list) or not tree or rng.random() < 0.1:
        return _mutate_leaf(tree, rng)
    keys: list[Any] = list(tree) if isinstance(tree, dict) else list(range(len(tree)))
    key = rng.choice(keys)
    choice = rng.random()
    if choice < 0.1:
        del tree[key]
    elif choice < 0.2:
        tree[key] = copy.deepcopy(tree[rng.choice(keys)])
    elif choice < 0.25 and isinstance(tree, list):
        tree.insert(key, copy.deepcopy(tree[key]))
    elif choice < 0.25:
        # the tree is a dict here
        tree[rng.choice(("", "x", "id", f"{key}x", "\ud800", "weight"))] = tree[key]  # type: ignore[call-overload]
    else:
        tree[key] = _mutate_tree(tree[key], rng)
    return tree


def _mutate_leaf(leaf: Any, rng: Random) -> Any:
    if rng.random() < 0.4:
        return copy.deepcopy(rng.choice(_VALUES))  # Later mutations must not modify `_VALUES`.
    if isinstance(leaf, str) and leaf:
        at = rng.randrange(len(leaf))
        return leaf[:at] + rng.choice(("", "0", "a", "f", "A", "-", " ", leaf[at] * 2)) + leaf[at + 1 :]
    if isinstance(leaf, int) and not isinstance(leaf, bool):
        return rng.choice((leaf + 1, leaf - 1, -leaf, str(leaf), *_NUMBERS))
    return rng.choice((leaf, [leaf], {"a": leaf}))


def mutate_lines(text: bytes, rng: Random) -> bytes:
    """Return a JSON Lines file with one line mutated, removed or duplicated, or with its lines shuffled."""
    lines = text.splitlines(keepends=True)
    at = rng.randrange(len(lines))
    choice = rng.random()
    if choice < 0.6:
        lines[at] = mutate_json(lines[at], rng) + b"\n"
    elif choice < 0.7:
        del lines[at]
    elif choice < 0.8:
        lines.insert(rng.randint(0, len(lines)), lines[at])
    elif choice < 0.9:
        rng.shuffle(lines)
    else:
        lines[at] = lines[at].rstrip(b"\n") + rng.choice((b"", b"\r\n", b"\n\n", b" \n"))
    return b"".join(lines)


# ------------------------------------------------------------------------------------------------------------- protobuf


def mutate_message(text: bytes, kind: type[Message], rng: Random) -> bytes:
    """Return a serialized protobuf message with a few mutated fields."""
    message = kind.FromString(text)
    for _ in range(rng.choice((1, 1, 1, 2, 4))):
        _mutate_field(message, rng)
    # Sometimes append an unknown field (number 100), another value for field 1, or a fragment of the original.
    return message.SerializeToString() + (
        rng.choice((b"\xa2\x06\x03abc", b"\x08\x01", text[:40])) if rng.random() < 0.1 else b""
    )


def _mutate_field(message: Message, rng: Random) -> None:
    fields: Any = message.DESCRIPTOR.fields
    if not fields:
        return
    field: FieldDescriptor = rng.choice(fields)
    items = getattr(message, field.name)
    if rng.random() < 0.1:
        message.ClearField(field.name)
    elif field.message_type is not None:
        if not field.is_repeated:
            _mutate_field(items, rng)
        elif not items or rng.random() < 0.3:
            items.add()
        else:
            _mutate_field(rng.choice(items), rng)
    elif field.is_repeated:
        items.append(_scalar(field, items[0] if items else None, rng))
    else:
        setattr(message, field.name, _scalar(field, items, rng))


def _scalar(field: FieldDescriptor, value: Any, rng: Random) -> Any:
    if field.type == FieldDescriptor.TYPE_BYTES:
        return rng.choice((mutate_bytes(value or b"", rng, (b"x",)), b"", bytes(32), bytes(70_000)))
    if field.type == FieldDescriptor.TYPE_STRING:
        return rng.choice(_WORDS) if rng.random() < 0.7 else (value or "") + rng.choice(_WORDS)
    if field.type == FieldDescriptor.TYPE_BOOL:
        return not value
    if field.type in (FieldDescriptor.TYPE_DOUBLE, FieldDescriptor.TYPE_FLOAT):
        return rng.choice((0.0, -1.0, 0.5, 1.5, float("nan"), float("inf"), 1e308))
    if field.type == FieldDescriptor.TYPE_ENUM:
        return rng.choice((*range(8), -1, 2**31 - 1))  # Includes numbers that the enum does not define.
    bits = 32 if field.cpp_type in (FieldDescriptor.CPPTYPE_UINT32, FieldDescriptor.CPPTYPE_INT32) else 64
    is_signed = field.cpp_type in (FieldDescriptor.CPPTYPE_INT32, FieldDescriptor.CPPTYPE_INT64)
    low, high = (-(2 ** (bits - 1)), 2 ** (bits - 1) - 1) if is_signed else (0, 2**bits - 1)
    return min(max(rng.choice(_NUMBERS), low), high)
