"""The reference of the error codes and exit codes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from importlib import import_module
from typing import Any

from tests.docs.pages import ROOT
from tests.docs.reference.markdown import PACKAGES, bullets, describe, link, table

from replication import errors
from replication.cli.common.main import ExitCode
from replication.node.runtime.status import RpcReason
from replication.protocol.ledger.results import Reason

_GROUPS: dict[type, str] = {
    errors.PermitError: "Tool calls",
    errors.AgentBlockedError: "Tool calls",
    errors.RemoteError: "Calls to a node",
    RpcReason: "Calls to a node",
    Reason: "Proposals, votes and governance",
    errors.CallerError: "Invalid input",
    errors.OperatorError: "Files, keys, TLS and joining",
    errors.PeerError: "Messages between nodes",
    errors.StorageError: "Disks and internal errors",
    errors.InvariantError: "Disks and internal errors",
    errors.ReplicationError: "Calls to a node",
}
"""The rows of the index. A code belongs to the first type that declares it, or from which its exception derives."""


def render() -> Iterator[str]:
    """Yield the paragraphs of the page."""
    sources = defaultdict[str, list[type]](list)
    descriptions = defaultdict[str, list[str]](list)
    for error in _error_classes():
        sources[error.reason].append(error)
        descriptions[error.reason].append(describe(error).partition("\n\nAttributes:")[0].partition("\n\nArgs:")[0])
    reasons: list[Any] = [*Reason, *RpcReason]
    for reason in reasons:
        sources[reason.value].append(type(reason))
        descriptions[reason.value].append(describe(type(reason), reason.name))
    yield "# Error codes and exit codes"
    yield (
        "Every error has a stable code. A [Python exception](python-api.md#replicationerrors) has the code in "
        "`reason`, and a gRPC error has it in the `reason` of its `google.rpc.ErrorInfo`. `acp` prints the code in "
        "square brackets, except for usage errors, file errors and the generic `BAD_REQUEST`, and ends with an "
        "[exit code](#exit-codes). Messages may change between releases, so programs should compare the code."
    )
    yield _index(sources)
    yield "## Exit codes"
    yield describe(ExitCode)
    yield table(("Code", "Meaning"), ((str(code.value), describe(ExitCode, code.name)) for code in ExitCode))
    yield "## Error codes"
    yield "A code that is used in several situations has a list of them."
    for code, texts in sorted(descriptions.items()):
        yield f"### `{code}`"
        yield " ".join(texts[0].split()) if len(texts) == 1 else bullets(texts)
        exceptions = {
            next(base.__name__ for base in source.__mro__ if base.__name__ in errors.__all__)
            for source in sources[code]
            if issubclass(source, errors.ReplicationError)
        }
        if exceptions:
            yield f"Exception: {', '.join(f'`{name}`' for name in sorted(exceptions))}."


def _index(sources: dict[str, list[type]]) -> str:
    rows: dict[str, list[str]] = {group: [] for group in _GROUPS.values()}
    for code, types in sorted(sources.items()):
        group = next(group for base, group in _GROUPS.items() if any(issubclass(kind, base) for kind in types))
        rows[group].append(link(f"`{code}`"))
    return table(("Area", "Codes"), ((group, ", ".join(links)) for group, links in rows.items()))


def _error_classes() -> list[type[errors.ReplicationError]]:
    """Return every error class of the product that declares its own code."""
    root = ROOT / "src"
    classes = set()
    for path in (path for package in PACKAGES for path in (root / package).rglob("*.py")):
        if 'reason="' in path.read_text(encoding="utf-8"):
            module = import_module(".".join(path.relative_to(root).with_suffix("").parts))
            for member in vars(module).values():
                if isinstance(member, type) and issubclass(member, errors.ReplicationError):
                    classes.add(member)
    declaring = [error for error in classes if "reason" in vars(error) and error is not errors.ReplicationError]
    return sorted(declaring, key=lambda error: (error.__module__, error.__name__))
