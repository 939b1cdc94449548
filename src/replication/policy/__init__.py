"""Policies: the code that decides how one voter votes.

A *voter function* takes a `ProposalInput`. It returns a vote, with or without a reason, or None to let humans decide:

```python
from replication.policy import ProposalInput


def vote(proposal: ProposalInput) -> tuple[str, str] | None:
    if proposal.action == "quarantine" and proposal.evidence.get("score", 0) >= 0.9:
        return "approve", "high anomaly score"
    return None
```

A *custom check* takes a `ToolCallInput`, and returns a `Finding` if it objects to the call. Both kinds of function may
be async. Before a function sends text to a service, `mask_text` can remove the secrets that the text contains.

The node schedules the evaluations and signs the votes. The functions run as the node's user and are not sandboxed, so
run only code that you trust with the voter's key.

The modules of this package are internal:

* `engine`: the input types. `result` has the outcome, and `voter` calls the voter function.
* `cel`: the compilation of one CEL condition, and the variables that conditions can use. `cel_syntax` finds its tokens
  and calls, and `cel_corrections` replaces the engine's functions that deviate from the language definition.
* `worker`: the child process that keeps a slow or crashing policy from stopping the node. `worker_main` is its
  program, `worker_pipe` is the node's end of it, and `waiting` runs the evaluations that wait for the network.
* `file`: the policy file. `checks` has its checks of tool calls.
* `grants`, `limits`, `judgment`: apply grants and limits to a result, and turn it into a verdict on a tool call.
* `transcript_pipe`: the transfer of transcripts to a worker process.
* `approvers`: the policy that follows the votes of a group of approvers.
* `source_files`, `declared_files`, `surroundings`: the copy of a policy that a node or a test runs.
* `settings`: the `[policy]` table of `config.toml`.
* `draft`, `evaluation`: write a first policy file from recorded calls, and measure how well a policy judges them.
* `samples/`: the policy files that `acp dev` ships, and a policy with traces on which to try `acp eval`.

Code belongs here if voters may disagree about its result. A rule that every node must apply alike belongs in
`replication.protocol`.

May import: `api`, `protocol`, `consensus`.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from replication._util.lazy import import_name

if TYPE_CHECKING:
    from agent_consensus.formats.transcripts import Transcript, TranscriptEntry
    from replication.policy.checks.findings import Finding
    from replication.policy.engine import ProposalInput, ToolCallInput
    from replication.protocol.schema.masks import mask_text

__all__ = ["Finding", "ProposalInput", "ToolCallInput", "Transcript", "TranscriptEntry", "mask_text"]

_MODULES = {
    "Finding": "replication.policy.checks.findings",
    "ProposalInput": "replication.policy.engine",
    "ToolCallInput": "replication.policy.engine",
    "Transcript": "agent_consensus.formats.transcripts",
    "TranscriptEntry": "agent_consensus.formats.transcripts",
    "mask_text": "replication.protocol.schema.masks",
}
"""The module of each name. They are imported on first use, so that reading a node's settings does not load CEL."""


if not TYPE_CHECKING:  # A type checker that sees `__getattr__` accepts every misspelled name.
    __getattr__ = partial(import_name, __name__, _MODULES)
