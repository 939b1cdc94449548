"""A vote through the admin gRPC client, on four nodes that communicate over mTLS."""

from __future__ import annotations

import json

import pytest
from tests.support.real_cluster import Cluster, wait_for_proposal

from replication.api.client import Client
from replication.verify import verify_certificate

pytestmark = pytest.mark.cluster


def test_decision_yields_identical_audit_logs_and_valid_certificates_on_all_nodes(
    manual_cluster: Cluster, client: Client
) -> None:
    proposal = client.propose("quarantine", "agent-7", {"score": 0.97})
    for node in ("node-1", "node-2", "node-3"):
        assert not wait_for_proposal(client, proposal, node).decided, "a quorum needs three of the four votes"
        proposal = client.vote(proposal.id, "approve", "seen it", node=node)

    exports = manual_cluster.verify()
    # The attestation of the end depends on the moment of the export.
    first, *others = ([json.loads(line) | {"end": None} for line in lines] for lines in exports.values())
    assert others == [first] * 3
    for node in manual_cluster.ids:
        report = verify_certificate(client.certificate(proposal.id, node=node).text, manual_cluster.genesis)
        assert (report.proposal_id, report.decision, report.authorizes) == (proposal.id, "approved", True)
        assert report.digest == proposal.digest
        assert client.verify_chain(node=node).valid
