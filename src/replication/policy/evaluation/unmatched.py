"""Warns of a probable typo in a policy file: a label that names an argument or a field which no recording has.

Such a label, as in `content = ["bdoy"]`, silently has no effect. Loading the file cannot reveal that, because a tool's
parameters are declared only in transcripts, and the fields of its results nowhere. `acp eval` and `acp policy draft`
have recorded calls, so they look for it.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress

from agent_consensus.formats.tags import plain_view
from agent_consensus.formats.transcripts import DECLARATION_KINDS, EntryKind
from replication._util.grouping import group_by_key
from replication.policy.checks.budget import Budget, TooComplexError
from replication.policy.checks.labels import matches_name
from replication.policy.checks.origin.declarations import Parameter
from replication.policy.checks.origin.documents import fields_at, parse_literal, parse_records
from replication.policy.evaluation.traces import ReplayedCall
from replication.policy.file.format import PolicyFile


def unmatched_paths(file: PolicyFile, calls: Sequence[ReplayedCall]) -> Iterator[str]:
    """Yield a warning for each path that matches nothing. A tool without recordings gives no evidence either way."""
    arguments = group_by_key((call.tool, plain_view(call.arguments).arguments) for call in calls)
    results = defaultdict[str, list[object]](list)
    declarations = defaultdict[str, list[str]](list)
    for entry in {entry for call in calls for entry in call.transcript or ()}:
        if entry.kind in DECLARATION_KINDS:
            declarations[entry.tool].append(entry.text)
        elif entry.kind == EntryKind.RESULT and file.labels_of(entry.tool).trusted_fields:
            with suppress(ValueError):
                results[entry.tool].append(parse_records(entry.text))
    for name, table in file.tools.items():
        declared = [text for tool in declarations if matches_name(name, tool) for text in declarations[tool]]
        for label, paths, recorded, texts, noun in (
            ("content", table.content, arguments, declared, "argument"),
            ("known", tuple(table.known), arguments, declared, "argument"),
            ("trusted", table.trusted, results, [], "result"),
        ):
            data = [recorded[tool] for tool in recorded if matches_name(name, tool)]
            for path in paths if isinstance(paths, tuple) and (data or texts) else ():
                keys = path.split(".")
                if not (path == "*" or list(fields_at(data, keys)) or any(_declares(text, keys) for text in texts)):
                    yield f"The path {json.dumps(path)} in `{label}` of {name} matches no recorded {noun}."


def _declares(declaration: str, keys: Sequence[str]) -> bool:
    try:
        schema = parse_literal(declaration)["parameters"]
        found = [Parameter([schema], schema, Budget())]
        for key in keys:
            found = [item.child(name) for item in found for name in item.properties if matches_name(key, name)]
    except (ValueError, LookupError, TypeError, TooComplexError):  # A declaration can have any form.
        return False
    return bool(found)
