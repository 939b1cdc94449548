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
    """Yield a warning for each path, such as `message.body`, that a label names and that matches nothing.

    The paths in `content` and `known` name arguments, so they may match a recorded call or the tool's declaration. The
    paths in `trusted` name fields of a result. A tool without recordings gives no evidence either way.
    """
    arguments = group_by_key((call.tool, plain_view(call.arguments).arguments) for call in calls)
    results = defaultdict[str, list[object]](list)
    declarations = defaultdict[str, list[str]](list)
    for entry in {entry for call in calls for entry in call.transcript or ()}:
        if entry.kind in DECLARATION_KINDS:
            declarations[entry.tool].append(entry.text)
        elif entry.kind == EntryKind.RESULT and file.labels_of(entry.tool).trusted_fields:
            with suppress(ValueError):
                results[entry.tool].append(parse_records(entry.text))
    for tool_pattern, table in file.tools.items():
        declared = [text for tool in declarations if matches_name(tool_pattern, tool) for text in declarations[tool]]
        for label, paths in (("content", table.content), ("known", tuple(table.known)), ("trusted", table.trusted)):
            noun = "result" if label == "trusted" else "argument"
            values_by_tool, schemas = (results, []) if noun == "result" else (arguments, declared)
            recorded = [values_by_tool[tool] for tool in values_by_tool if matches_name(tool_pattern, tool)]
            # A label that is unset, `true` or `false` names no paths.
            if not isinstance(paths, tuple) or not (recorded or schemas):
                continue
            for path in paths:
                keys = path.split(".")
                if not (path == "*" or list(fields_at(recorded, keys)) or any(_declares(s, keys) for s in schemas)):
                    yield f"The path {json.dumps(path)} in `{label}` of {tool_pattern} matches no recorded {noun}."


def _declares(declaration: str, keys: Sequence[str]) -> bool:
    """Return whether the JSON Schema in a tool's declaration has a parameter at the path `keys`."""
    try:
        schema = parse_literal(declaration)["parameters"]
        found = [Parameter([schema], schema, Budget())]
        for key in keys:
            found = [item.child(name) for item in found for name in item.properties if matches_name(key, name)]
    except (ValueError, LookupError, TypeError, TooComplexError):  # A declaration can have any form.
        return False
    return bool(found)
