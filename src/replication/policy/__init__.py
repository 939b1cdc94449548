"""Policies: the code that decides how one voter votes.

A Python policy is a function that takes a `ToolCallInput` or a `ProposalInput`. It returns a `PolicyResult`, or None to
let humans decide:

```python
from replication.policy import PolicyResult, ProposalInput, ToolCallInput


def decide(item: ToolCallInput | ProposalInput) -> PolicyResult | None:
    match item:
        case ToolCallInput(tool="drop_table"):
            return PolicyResult("deny", "tables are never dropped")
        case ProposalInput(action="quarantine") if item.evidence.get("score", 0) >= 0.9:
            return PolicyResult("approve", "high anomaly score")
    return None
```

The node schedules the evaluations and signs the votes. A Python policy runs as the node's user and is not sandboxed, so
run only code that you trust with the voter's key.

The modules of this package are internal:

* `engine`: the input and result types, and the evaluation of Python policies. `evaluation` has the outcome.
* `cel`: the compilation of one CEL condition, and the variables that conditions can use.
* `worker`: the child process that keeps a slow or crashing policy from stopping the node. `worker_main` is its
  program, `worker_pipe` is the node's end of it, and `waiting` runs the evaluations that wait for the network.
* `remote`: the policies that ask a server over HTTP. `urls` validates the addresses of such servers.
* `file`: the policy file. `checks` has its checks of tool calls.
* `grants`: applies grants to a result.
* `transcript_pipe`: the transfer of transcripts to a worker process.
* `approvers`: the policy that follows the votes of a group of approvers.
* `settings`: the `[policy]` table of `config.toml`.

Code belongs here if voters may disagree about its result. A rule that every node must apply alike belongs in
`replication.protocol`.

May import: `api`, `protocol`, `consensus`.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from agent_consensus.formats.transcripts import Transcript, TranscriptEntry
    from replication.policy.checks.findings import Finding
    from replication.policy.engine import PolicyResult, ProposalInput, ToolCallInput

__all__ = ["Finding", "PolicyResult", "ProposalInput", "ToolCallInput", "Transcript", "TranscriptEntry"]


def _load(name: str) -> object:
    """Import a public name on first use, so that reading a node's settings does not load the CEL engine."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name == "Finding":
        return import_module(f"{__name__}.checks.findings").Finding
    module = "agent_consensus.formats.transcripts" if name.startswith("Transcript") else f"{__name__}.engine"
    return getattr(import_module(module), name)


if not TYPE_CHECKING:  # A type checker that sees `__getattr__` accepts every misspelled name.
    __getattr__ = _load
