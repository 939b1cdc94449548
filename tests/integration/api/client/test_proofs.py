"""A client derives from a proposal's proof exactly what an honest node says, and nothing that a faulty one adds."""

import pytest
from msgspec.structs import replace
from tests.support.history.random_logs import RandomLog
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication._util.codec import decode
from replication.api.client.proofs import proven_proposal
from replication.api.convert import from_message, to_message
from replication.api.descriptions import ProposalProof
from replication.api.messages.voting import ProposalInfo
from replication.errors import VerificationError
from replication.node.rpc.answers import proposal_proof
from replication.node.rpc.proposal_responses import proposal_info
from replication.node.storage.proofs import epoch_chain_of
from replication.v1 import voting_pb2

pytestmark = pytest.mark.usefixtures("fast_signatures")


def proof_of(store, number):
    return decode(proposal_proof(store, f"prop-{number:04d}"), ProposalProof)


@pytest.mark.parametrize("seed", range(12))
def test_proof_of_any_decided_proposal_gives_the_nodes_own_description(seed):
    store = RandomLog(seed).builder.store
    epochs = epoch_chain_of(store)
    rows = [row for row in store.proposals.rows(0, 1000) if row.tally is not None]
    assert rows
    for row in rows:
        honest = from_message(to_message(proposal_info(store, row), voting_pb2.ProposalInfo), ProposalInfo)
        assert proven_proposal(proof_of(store, row.number), epochs) == replace(
            honest, verified=True, is_superseded=False
        )


@pytest.fixture
def store():
    """Return a store with two terminations, of which the second has a receipt."""
    builder = LedgerBuilder()
    builder.decide("terminate", "agent-1")
    builder.block(builder.receipt("m1", builder.decide("terminate", "agent-2")))
    return builder.store


@pytest.mark.parametrize("is_relabeled", [False, True])
def test_proof_with_the_receipt_of_another_proposal_is_refused(store, is_relabeled):
    proof, receipt = proof_of(store, 1), proof_of(store, 2).entries[-1]
    if is_relabeled:
        receipt = replace(receipt, entry=replace(receipt.entry, proposal_id="prop-0001"))
    for commit in (receipt.commit, proof.certificate.commit):
        forged = replace(proof, entries=(*proof.entries, replace(receipt, commit=commit)))
        with pytest.raises(VerificationError):
            proven_proposal(forged, epoch_chain_of(store))


def test_proof_with_a_changed_decision_is_refused(store):
    proof = proof_of(store, 1)
    entry = proof.certificate.tally
    forged = replace(proof.certificate, tally=replace(entry, data=replace(entry.data, decision="rejected")))
    with pytest.raises(VerificationError):
        proven_proposal(replace(proof, certificate=forged), epoch_chain_of(store))


def test_proof_with_the_explanations_of_another_call_is_refused():
    builder = LedgerBuilder()
    for key in ("one", "two"):
        builder.approved_permit(builder.request(f"agent-{key}", key=key))
    forged = replace(proof_of(builder.store, 1), excerpts=builder.store.disclosures.get(2))
    with pytest.raises(VerificationError):
        proven_proposal(forged, epoch_chain_of(builder.store))


def test_commit_certificate_is_verified_once_and_a_changed_copy_again(store, monkeypatch):
    epochs, commit = epoch_chain_of(store), proof_of(store, 1).certificate.commit
    checked = []
    check_quorum = epochs.check_quorum
    monkeypatch.setattr(epochs, "check_quorum", lambda *given: checked.append(given) or check_quorum(*given))
    for _ in range(3):
        epochs.check_commit(proof_of(store, 1).certificate.commit)
    assert len(checked) == 1
    forged = replace(commit, signatures=dict.fromkeys(commit.signatures, bytes(64)))
    for _ in range(2):
        with pytest.raises(VerificationError, match="does not verify"):
            epochs.check_commit(forged)
