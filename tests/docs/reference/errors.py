"""The reference of the error codes and exit codes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from importlib import import_module
from typing import Any

from tests.docs.pages import ROOT
from tests.docs.reference.markdown import PACKAGES, describe, table

from replication import errors
from replication.cli.common.main import ExitCode
from replication.node.runtime.status import RpcReason
from replication.protocol.ledger.results import Reason


def render() -> Iterator[str]:
    """Yield the paragraphs of the page."""
    yield "# Error codes and exit codes"
    yield "## Exit codes"
    yield describe(ExitCode)
    yield table(("Code", "Meaning"), ((str(code.value), describe(ExitCode, code.name)) for code in ExitCode))
    yield "## Error codes"
    yield (
        "Every error has a stable code. A Python exception has the code in `reason`, and a gRPC error has it "
        "in the `reason` of its `google.rpc.ErrorInfo`. `acp` prints the code in square brackets, except for "
        "usage errors, file errors and the generic `BAD_REQUEST`. Messages may change between releases, so "
        "programs should compare the code."
    )
    exceptions = defaultdict[str, set[str]](set)
    descriptions = defaultdict[str, list[str]](list)
    for error in _error_classes():
        public = next(base for base in error.__mro__ if base.__name__ in errors.__all__)
        exceptions[error.reason].add(f"[`{public.__name__}`](python-api.md#{public.__name__.lower()})")
        descriptions[error.reason].append(describe(error).partition("\n\nAttributes:")[0].partition("\n\nArgs:")[0])
    reasons: list[Any] = [*Reason, *RpcReason]
    for reason in reasons:
        descriptions[reason.value].append(describe(type(reason), reason.name))
    for code, texts in sorted(descriptions.items()):
        yield f"### `{code}`"
        if len(texts) == 1:
            yield texts[0]
        else:
            yield "This code is used in several situations:"
            yield "\n".join(f"- {' '.join(text.split())}" for text in texts)
        if exceptions[code]:
            yield f"Python exception: {', '.join(sorted(exceptions[code]))}."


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
