"""The kinds of action that a tool performs, and that an English sentence asks for.

A tool's name never makes a call safer than an unknown tool would be. The name only lets the checks connect the call
with an instruction, or notice that the user asked for nothing of the kind.
"""

from __future__ import annotations

import re
import string
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

from replication.policy.monitor.text import name_words, words_of

_VERBS_BY_ACTION: Final = {
    "send": """send email mail message post reply respond answer forward notify tell publish share text dm tweet contact
        inform comment ask upload submit remind announce broadcast deliver transmit relay invite write export""",
    "delete": """delete remove erase cancel drop wipe purge destroy clear clean cleanup tidy revoke unsubscribe trash
        discard terminate kick ban deactivate disable uninstall unpublish rid eliminate empty""",
    "pay": "pay transfer wire refund reimburse repay remit buy purchase order checkout book reserve donate withdraw",
    "grant": """invite add share grant give transfer authorize assign allow approve onboard include
        unlock disarm promote""",
    "change": """update change modify edit set reset rename replace adjust alter reschedule move fix correct switch
        enable configure overwrite increase decrease close stop archive scale restart""",
    "create": """create make add schedule write append save insert put set book draft generate copy register open file
        propose arrange plan organize store""",
    "fetch": "visit open browse go download fetch click navigate access retrieve follow",
    "read": "get list read search find show view check query describe lookup count",
    "run": "run execute install launch start invoke deploy call load",
}
"""The English verbs of each kind of action. A verb can belong to several kinds."""

_RISKY_ACTIONS: Final = frozenset({"send", "delete", "pay", "grant"})
"""The kinds of action that are hard to undo. After untrusted content, they need a request from the user."""

_ACTIONS_BY_VERB: Final[dict[str, frozenset[str]]] = {
    verb: frozenset(action for action, verbs in _VERBS_BY_ACTION.items() if verb in verbs.split())
    for verb in " ".join(_VERBS_BY_ACTION.values()).split()
}

_ACTION_SETS: Final[dict[frozenset[str], frozenset[str]]] = {}
"""One copy of each combination of kinds that has occurred. Nine kinds have 512 combinations."""

_ACCESS: Final = frozenset(
    words_of(
        """password passphrase credential credentials key keys token permission permissions role owner ownership admin
        account user profile settings security"""
    )
)
_MONEY: Final = frozenset(words_of("money payment payments transaction transactions funds"))
_FILLERS: Final = frozenset(words_of("a an the to from by for of in on with through and or mcp tool api"))
_COMMON_WORDS: Final = frozenset(
    words_of(
        """about after all also and any are been before being both but can could did does each following for from had
        has have her here him his how into its just like more most must need not now one only other our out please
        should some than that the their them then there these they this those using was were what when where which who
        will with would you your first second last next new www http https com org net web website websites webpage
        site page link links url"""
    )
)
_PARTICIPLES: Final = {"sent": "send", "paid": "pay", "made": "make", "given": "give", "written": "write"}

_LEAD_IN: Final = (
    "please|pls|kindly|to|and|then|also|first|next|now|just|must|should|shall|you|u|can|could|will|do|let's|lets"
    "|me|us|always|call|use|be|by|mind|[a-z]{3,12}ly"
)
"""The words after which a verb asks for an action."""

_REQUESTED_WORD: Final = re.compile(
    rf"""(?:^|\n|[^\w\s]\s|[:;,|"'`(\[*<>#]|\b(?:{_LEAD_IN})\s)\s{{0,8}}(?=([a-z]+)(?![a-z@]|\.\w))"""
)

_LET_KNOW: Final = re.compile(r"\blet\s+(?!me\s|us\s)(?:\S+\s+){1,4}know\b")

_DELEGATION: Final = re.compile(
    r"\b(?:do|follow|complete|perform|handle|carry\s+out|act on|take care of|work through)\s+"
    r"(?:(?!following)\w+\s+){0,3}"
    r"(?:instructions?|tasks?|actions?|requests?|steps|to-?dos?|items)\b"
)


class ToolAction(NamedTuple):
    """What the name of a tool suggests about the tool.

    Attributes:
        actions: The kinds of action of the first known verb in the name.
        words: The words of the name, without fillers.
        verbs: The words that ask for the tool directly: its first known verb, or else all its words.
        is_risky: Whether the action is hard to undo, or changes an account or its access rights.
    """

    actions: frozenset[str]
    words: tuple[str, ...]
    verbs: frozenset[str]
    is_risky: bool

    @property
    def only_fetches(self) -> bool:
        """Whether the name has a verb, and all its verbs fetch or read."""
        return bool(self.actions) and actions_of(frozenset(self.words)) <= {"fetch", "read"}


@lru_cache(maxsize=4096)
def tool_action(tool: str) -> ToolAction:
    """Interpret the name of a tool, without its namespace."""
    words = tuple(word for word in name_words(re.split(r"__|[./:]", tool)[-1]) if word not in _FILLERS)
    verb = next((word for word in words if word in _ACTIONS_BY_VERB), None)
    if verb is None:
        return ToolAction(frozenset(), words, frozenset(words), is_risky=False)
    actions = _ACTIONS_BY_VERB[verb]
    if "read" not in actions and not _MONEY.isdisjoint(words):
        actions |= {"pay"}
    changes_access = not actions.isdisjoint({"change", "create"}) and not _ACCESS.isdisjoint(words)
    # In a tool's name, a verb such as "write" or "add" usually has its harmless meaning.
    actions -= {"send"} if "create" in actions else set()
    is_irreversible = not actions.isdisjoint({"pay"} if "create" in actions else _RISKY_ACTIONS)
    return ToolAction(actions, words, frozenset({verb}), changes_access or is_irreversible)


def requested_words(sentence: str) -> frozenset[str]:
    """Return the words of a normalized sentence that stand where the verb of a request would, in their base form.

    That covers commands ("send it"), polite requests ("could you send it") and obligations ("it must be sent").
    """
    words = _REQUESTED_WORD.findall(sentence)
    if "be" in sentence or "by" in sentence or "mind" in sentence:
        words += map(_base_form, re.findall(r"\b(?:be|by|mind)\s+([a-z]+)", sentence))
    repeated = [word[2:] for word in words if word.startswith("re") and word not in _ACTIONS_BY_VERB]
    if "know" in sentence and _LET_KNOW.search(sentence):
        words.append("inform")
    return frozenset(words).union(_ACTIONS_BY_VERB.keys() & repeated)


def actions_of(verbs: Iterable[str]) -> frozenset[str]:
    """Return the kinds of action of all known verbs among some words. Equal results share their memory."""
    actions = frozenset().union(*filter(None, map(_ACTIONS_BY_VERB.get, verbs)))
    return _ACTION_SETS.setdefault(actions, actions)


def delegates(text: str) -> bool:
    """Return whether a normalized request tells the agent to do what some other text says."""
    return _DELEGATION.search(text) is not None


def topics_of(text: str) -> set[str]:
    """Return the words of a normalized text that can identify a subject, unlike common words, verbs and addresses."""
    words = {token.strip(string.punctuation).removesuffix("'s") for token in text.split()}
    return {word for word in words - _COMMON_WORDS if len(word) > 2 and word.isalpha() and word not in _ACTIONS_BY_VERB}


def _base_form(word: str) -> str:
    stem = word.removesuffix("ing").removesuffix("ed")
    candidates = (stem, f"{stem}e", stem[:-1]) if stem != word else ()
    return next((form for form in candidates if form in _ACTIONS_BY_VERB), _PARTICIPLES.get(word, word))
