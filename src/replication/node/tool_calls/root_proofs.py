"""Proves that the audit log contains an entry, to a reader that trusts no single node.

A proof has the entry, its Merkle path within its block, and the quorum's signatures on that block. `approval_service`
uses it to show that a call was charged to its limits, and `verdict_keeper` to show that a voter has committed the
Merkle root of its verdicts.
"""

from __future__ import annotations

from functools import lru_cache

from replication.node.storage.store import Store
from replication.protocol.crypto.merkle import Tree, leaf_hash
from replication.protocol.schema.audit_chain import Entry
from replication.protocol.schema.blocks import Commit
from replication.protocol.schema.signatures import QuorumCertificate
from replication.protocol.verify.tool_calls.permits import RootProof


def root_proof(store: Store, sequence: int) -> RootProof | None:
    """Return the proof that the audit log contains an entry, or None if this node does not have that entry."""
    if not store.chain.base.size <= sequence < store.state.size:
        return None
    height, index = store.chain.locate(sequence)
    commit, entries, tree = _provable_block(store, height)
    path = tuple(node.hex() for node in tree.path(index))
    return None if commit is None else RootProof(commit, entries[index], index, len(entries), path)


@lru_cache(maxsize=2)  # The calls that one block has charged ask for their proofs together.
def _provable_block(store: Store, height: int) -> tuple[QuorumCertificate[Commit] | None, list[Entry], Tree]:
    entries = store.chain.entries_of(height)
    return store.chain.block(height)[1], entries, Tree([leaf_hash(bytes.fromhex(entry.hash)) for entry in entries])
