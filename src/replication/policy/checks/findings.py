"""The values that the monitor's checks receive and return."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from agent_consensus.formats.transcripts import Transcript


class Profile(StrEnum):
    """A set of checks of the built-in monitor."""

    BALANCED = "balanced"
    """The checks that need only parsers."""
    STRICT = "strict"
    """The checks of `balanced`, and a review of every acting call that follows untrusted content."""
    MODELS = "models"
    """The checks that need only parsers, and those that use a small local model."""


class Effect(StrEnum):
    """What a tool does, as the voter's configuration declares it."""

    READS = "reads"
    """The tool only reads. A call with a URL argument still counts as egress."""
    ACTS = "acts"
    """The tool changes something or sends data. An undeclared tool acts."""
    REVIEW = "review"
    """Every call of the tool needs a review."""


@dataclass(frozen=True, slots=True)
class InspectedCall:
    """A tool call as the built-in checks receive it. `arguments` has plain values.

    `owner` is the enforcement point and the account that are charged for the index of the transcript.
    `is_local` is true for a tool that is known to send nothing, so that an address in its arguments is only text.
    """

    tool: str
    arguments: Mapping[str, Any]
    effect: Effect
    transcript: Transcript | None
    owner: tuple[str, str] = ("", "")
    is_local: bool = False


@dataclass(frozen=True, slots=True)
class Finding:
    """An objection that a check or a rule raises against a tool call."""

    check: str
    """The name of the check."""
    reason: str
    """A short explanation. It is signed, logged and returned to the agent, so it must not quote untrusted text."""
    deny: bool = False
    """Whether the finding is unambiguous, so that the voter denies the call. Otherwise the call goes to review."""
    value: str = ""
    """The value, or the part of it, to which the check objects. Only approvers see it, with its secrets masked."""
    argument: str = ""
    """The name of the argument that has the value."""
    source: str = ""
    """The untrusted source that contained the value, as a phrase such as "the result of read_ticket"."""
    is_attack: bool = False
    """Whether a denial counts toward an automatic quarantine. It is ignored in the findings of a custom check."""


@dataclass(frozen=True, slots=True)
class Inspection:
    """The result of comparing a tool call with its transcript.

    Attributes:
        findings: The objections.
        request: The user's latest message.
        origins: The origin of each argument by name, as a fixed phrase that quotes no untrusted text. The origins
            are filled in for every call that acts or has a URL argument.
        is_acting: Whether the call acts or has a URL argument.
    """

    findings: tuple[Finding, ...] = ()
    request: str = ""
    origins: Mapping[str, str] = field(default_factory=dict)
    is_acting: bool = True
