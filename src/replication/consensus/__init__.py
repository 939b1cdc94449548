"""Byzantine fault-tolerant voting in one process: proposals, votes, tallies and a hash-chained audit log.

```python
from replication.consensus import ConsensusProtocol, VoteValue

session = ConsensusProtocol(["anna", "ben", "cleo", "dan"])
proposal_id = session.propose("anna", "quarantine", target="agent-7", evidence={"score": 0.97})
for voter in ("anna", "ben", "cleo"):
    session.vote(proposal_id, voter, VoteValue.APPROVE)
if session.tally(proposal_id).approved:
    session.execute(proposal_id)
```

A cluster counts with the same code across several nodes, and also treats a release as critical. Use
`replication.Client` to connect to one.

**Fault tolerance.** Of n voters, up to f = floor((n - 1) / 3) may crash or be compromised. No configuration or weight
can override the rules that follow from this:

* At least 2f + 1 voters must approve or reject, so that the correct voters outnumber the faulty ones.
* At least f + 1 voters must approve, so that the faulty voters alone cannot approve anything.
* A critical action needs Q = floor((n + f) / 2) + 1 approvals: 3 of 4, 4 of 5 or 6, 5 of 7. Any two sets of Q voters
  share a correct voter.

The configured quorum and threshold apply in addition, and more weight must approve than reject, so a tie never
approves. A proposal that misses its quorum or expires ends in `NO_QUORUM`, which authorizes nothing and is not a
rejection.

**Exact arithmetic.** Floats in the configuration are converted to exact fractions, so `2 / 3` means exactly two thirds.
Rounding errors therefore never change the result of a vote.

**Audit log.** Every event is an entry in a hash chain: the SHA-256 of the canonical JSON (RFC 8785) of its fields and
the previous hash.

The package uses no signatures, keys, networks or files. Its only clock is the default clock of `ConsensusProtocol`.

The modules of this package are internal:

* `protocol` and `session`: the voting session and its summaries.
* `rules` and `approval`: the counting of one proposal, which cluster nodes use too.
* `model` and `config`: the data types and the settings.
* `chain`: the audit log.
* `evidence`: the validation of a proposal's evidence.
* `analysis` and `dissent`: agreement rates, voting blocs, and the test of shared dissent.
* `holds`: the actions that change an agent's status.

Code belongs here if it counts votes, and needs no cluster.

May import: none of the other eight packages.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from replication._util.lazy import import_name
from replication.consensus.config import ConsensusConfig
from replication.consensus.model import (
    AuditEntry,
    Decision,
    Proposal,
    ProposalAction,
    ProposalStatus,
    TallyResult,
    Vote,
    VoteValue,
)

if TYPE_CHECKING:
    from replication.consensus.protocol import ConsensusProtocol
else:  # Every command and policy worker imports this package, and none of them runs a session.
    __getattr__ = partial(import_name, __name__, {"ConsensusProtocol": ".protocol"})

__all__ = [
    "AuditEntry",
    "ConsensusConfig",
    "ConsensusProtocol",
    "Decision",
    "Proposal",
    "ProposalAction",
    "ProposalStatus",
    "TallyResult",
    "Vote",
    "VoteValue",
]


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
