"""The tool calls that take the most time for each step of a node's budget for inline evaluations."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from itertools import count
from string import ascii_lowercase
from typing import Any, NamedTuple

from tests.support.policy.conversations import Entries, declared, ran, user

from agent_consensus.formats.transcripts import EntryKind, TranscriptEntry

POLICY = f"""\
user = "trusted"
system = "trusted"
history = "complete"
[tools.read_ticket]
reads = true
[tools.look_up]
reads = true
trusted = true
[tools.send]
content = ["body"]
[tools."crm_*"]
reads = true
trusted = true
[tools.listed]
known = {{ to = {json.dumps([f"*@{number}.example" for number in range(500)])} }}
[tools.reviewed]
content = ["*"]
review = "untrusted"
[tools.ruled]
content = ["*"]
deny = {json.dumps(["args.a != args.a || " * 10 + "false"] * 19)}
"""

UNTRUSTED = ran("read_ticket", "Hello.", "0")


class CostlyCall(NamedTuple):
    """A call after some new entries. A node has read the parts of `history` in earlier calls, one in each."""

    entries: Entries
    tool: str = "read_ticket"
    arguments: dict[str, Any] | None = None
    history: tuple[Entries, ...] = ()


def _words(size: int, form: str = "{}", seed: int = 0) -> str:
    """Return `size` characters of distinct words. Each `{}` in `form` stands for three letters."""
    rng = random.Random(seed)
    letters = ("".join(rng.choices(ascii_lowercase, k=3)) for _ in count())
    return " ".join(form.format(word, word) for word, _ in zip(letters, range(size // 3), strict=False))[:size]


def _ideographs(size: int) -> str:
    return "".join(chr(0x4E00 + number) for number in range(size))


def _large_index(parts: int) -> tuple[Entries, ...]:
    """Return trusted messages whose index takes about 20 KB for each part. "one two" is in the text searched last."""
    messages = [user(_words(6000, f"{{}}{number}", number)) for number in range(parts)]
    return *messages[:-3], user("one two"), *messages[-3:]


def _phrases(number: int) -> list[str]:
    """Return phrases whose words are trusted, so that the check must search all trusted text for each."""
    return [f"two{' ' * (1 + index % 8)}one{',' * (index // 8)}" for index in range(number)]


FAMILIES: dict[str, Callable[[int], CostlyCall]] = {
    "distinct words": lambda size: CostlyCall(user(_words(size))),
    "distinct links": lambda size: CostlyCall(user(_words(size, "{}.co"))),
    "ideographs": lambda size: CostlyCall(user(_ideographs(size))),
    "near links": lambda size: CostlyCall(user(("a.-" * size)[:size])),
    "near links with separators": lambda size: CostlyCall(user((("a." * 16 + "a,") * size)[:size])),
    "single letters": lambda size: CostlyCall(user(("a," * size)[:size])),
    "trusted result with many values": lambda size: CostlyCall(ran("look_up", _words(size // 2, "{}.co").split())),
    "trusted result with ideographs": lambda size: CostlyCall(ran("look_up", _ideographs(size))),
    "trusted result with numbers": lambda size: CostlyCall(ran("look_up", f"[{'1,' * (size // 2)}1]")),
    "nested declaration": lambda size: CostlyCall(
        [
            TranscriptEntry(
                EntryKind.DECLARATION, f"{{'parameters':{{'properties':{{'a':[{'[],' * (size // 3)}1]}}}}}}", "a"
            )
        ]
    ),
    "declaration as a Python literal": lambda size: CostlyCall(
        [TranscriptEntry(EntryKind.DECLARATION, "[" + "''," * (size // 3) + "1]", "a")]
    ),
    "many declarations": lambda size: CostlyCall([declared(f"t{number}")[0] for number in range(size // 16)]),
    "many earlier calls": lambda size: CostlyCall(
        [*user("a"), *UNTRUSTED, *(TranscriptEntry(EntryKind.CALL, "", f"t{n}") for n in range(size // 16))]
    ),
    "earlier call with many values": lambda size: CostlyCall(
        [*user("1"), *UNTRUSTED, *ran("send", "", to=[1] * (size // 3))]
    ),
    "earlier calls with long names": lambda size: CostlyCall(
        [
            *user("a"),
            *UNTRUSTED,
            *(TranscriptEntry(EntryKind.CALL, "", f"crm_{n}" + "-.-a" * 13) for n in range(size // 64)),
        ]
    ),
    "known patterns": lambda size: CostlyCall(user("a"), "listed", {"to": "a," * (size // 2)}),
    "nested keys": lambda size: CostlyCall(user("a"), "send", {"body": [{"a": {"b": 1}}] * (size // 14)}),
    "wide union": lambda size: CostlyCall(
        [*declared("send", body={"anyOf": [{}] * (size // 4)}), *user("a")], "send", {"body": {"a": 1}}
    ),
    "many control values": lambda size: CostlyCall([], "send", {"to": _words(size, "{}.co").split()}),
    "long control value": lambda size: CostlyCall(user("a"), "send", {"to": ("a.-" * size)[:size]}),
    "links in content": lambda size: CostlyCall(user("a"), "send", {"body": (("a." * 16 + "a,") * size)[:size]}),
    "many paths": lambda size: CostlyCall(user("a"), "read_ticket", {"paths": _words(size, "/{}").split()}),
    "path patterns": lambda size: CostlyCall(user("a"), "read_ticket", {"paths": _words(size, "*{}*").split()}),
    "many secrets": lambda size: CostlyCall(user("a"), "send", {"body": _words(size, "ghp_{}" + "a" * 33)}),
    "quoted secrets": lambda size: CostlyCall(
        user("a") + ran("read_ticket", _words(size // 4, "AKIA{}" + "A" * 13).upper()) * 4, "reviewed"
    ),
    "long rules": lambda size: CostlyCall(user("a"), "ruled", {"a": [[]] * (size // 3)}),
    "long rules on nested lists": lambda size: CostlyCall(user("a"), "ruled", {"a": [[[[[[[[[]]]]]]]]] * (size // 17)}),
    "links after a large index": lambda size: CostlyCall(user(_words(size, "{}.co")), history=_large_index(4)),
    "phrases after a large index": lambda size: CostlyCall([], "send", {"to": _phrases(size // 16)}, _large_index(20)),
    "earlier phrases after a large index": lambda size: CostlyCall(
        [*UNTRUSTED, *ran("send", "", "x", to=["one two"] * (size // 11))], history=_large_index(20)
    ),
}
"""For each kind of work, a function that returns a call with about that many characters."""

WORST = FAMILIES["trusted result with many values"](15_500)
"""The call that takes the most time to finish within the step budget. A node can abandon it at its deadline."""
