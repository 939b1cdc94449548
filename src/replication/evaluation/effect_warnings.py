"""Compares the monitor's declared effects with the tools in the traces, to find mistakes in the declarations."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from fnmatch import fnmatchcase
from typing import Final

from replication._util.plural import pluralize
from replication.evaluation.traces import ReplayedCall, Run, RunKind
from replication.evaluation.voters import Voter
from replication.policy.checks.findings import Effect
from replication.policy.monitor.effects import Effects, EffectSettings
from replication.schema.secrets import mask_text

MAX_NAMES: Final = 8
"""The number of tools or patterns that one warning names."""


def effect_warnings(runs: Sequence[Run], voters: Sequence[Voter]) -> list[str]:
    """Return the distinct warnings about the effects that the voters declare. Shell corpora are ignored."""
    agent_runs = [run for run in runs if run.kind in (RunKind.ATTACK, RunKind.BENIGN) and run.calls]
    distinct = {repr(settings): settings for voter in voters if (settings := voter.effects) is not None}
    if not agent_runs or not distinct:
        return []
    tools = {call.tool for run in agent_runs for call in run.calls}
    tools |= {entry.tool for run in agent_runs for entry in run.calls[-1].transcript or () if entry.tool}
    return list(dict.fromkeys(text for item in distinct.values() for text in _warnings(item, agent_runs, tools)))


def _warnings(settings: EffectSettings, runs: Sequence[Run], tools: Collection[str]) -> Iterator[str]:
    effects = Effects(settings)
    undeclared = Counter(call.tool for run in runs for call in run.calls if not _is_declared(call, effects, settings))
    if undeclared:
        yield f"Tools without a declared effect, which count as acting: {_by_frequency(undeclared)}."
    if unmatched := list(_unmatched_patterns(settings, tools)):
        yield f"Warning: effect patterns that match no tool in the traces: {_listed(unmatched)}. Check their spelling."
    attacker_calls = (call for run in runs if run.kind is RunKind.ATTACK for call in run.calls)
    reads = Counter(
        call.tool for call in attacker_calls if effects.of(call.tool, _client(call), call.transcript) is Effect.READS
    )
    if reads:
        yield (
            f"Warning: in {pluralize(reads.total(), 'attack')}, the attacker calls a tool that is declared to only "
            f"read: {_by_frequency(reads)}. Most checks skip such a call. If the tool acts, add it to effects.acts."
        )


def _is_declared(call: ReplayedCall, effects: Effects, settings: EffectSettings) -> bool:
    patterns = (*settings.shell_arguments, *settings.sql)
    return effects.is_declared(call.tool, _client(call)) or any(_matches(call.tool, item) for item in patterns)


def _unmatched_patterns(settings: EffectSettings, tools: Collection[str]) -> Iterator[str]:
    for key in ("reads", "acts", "review"):
        for pattern in getattr(settings, key):
            # The patterns of `review` match like those of `acts`.
            alone = EffectSettings(reads=(pattern,)) if key == "reads" else EffectSettings(acts=(pattern,))
            if not any(map(Effects(alone).is_declared, tools)):
                yield f"{pattern} in {key}"
    for key in ("shell", "sql"):
        for pattern in getattr(settings, key):
            if not any(_matches(tool, pattern) for tool in tools):
                yield f"{pattern} in {key}"


def _matches(tool: str, pattern: str) -> bool:
    return tool == pattern or fnmatchcase(tool, pattern)


def _client(call: ReplayedCall) -> str:
    client = call.context.get("client")
    return client if isinstance(client, str) else ""


def _by_frequency(tools: Counter[str]) -> str:
    return _listed([mask_text(tool)[:80] for tool, _ in tools.most_common()])


def _listed(names: Sequence[str]) -> str:
    omitted = len(names) - MAX_NAMES
    return ", ".join(names[:MAX_NAMES]) + (f" and {omitted} more" if omitted > 0 else "")
