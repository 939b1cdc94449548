"""Decisions that other tools read: securesystemslib judges the envelope, and SHA-256 leads from it to the decision."""

from __future__ import annotations

import json
from copy import deepcopy
from hashlib import sha256
from typing import Any

import pytest
from securesystemslib.dsse import Envelope
from securesystemslib.exceptions import VerificationError
from securesystemslib.signer import SSlibKey
from tests.support.real_cluster import Cluster

from replication.client import ClusterSession
from replication.consensus.canonical import canonical_json

pytestmark = pytest.mark.cluster


@pytest.fixture
def envelope(cluster: Cluster, session: ClusterSession) -> dict[str, Any]:
    """What `acp` writes about a decision."""
    proposal_id = session.propose("node-1", "restrict", "agent-5")
    for voter in ("node-1", "node-2", "node-3"):
        session.vote(proposal_id, voter, "approve")
    answer = cluster.acp("certificate", proposal_id, "--format", "dsse")
    assert answer.code == 0, answer.err
    written: dict[str, Any] = answer.json
    return written


def test_a_quorum_of_the_voters_has_signed_it(cluster: Cluster, envelope: dict[str, Any]) -> None:
    voters = cluster.genesis.epoch.voters
    quorum = cluster.genesis.epoch.quorum
    keys = [SSlibKey(one.id, "ed25519", "ed25519", {"public": one.public_key.hex()}) for one in voters]
    assert len(Envelope.from_dict(deepcopy(envelope)).verify(keys, quorum)) == quorum
    envelope["signatures"] = envelope["signatures"][: quorum - 1]
    with pytest.raises(VerificationError, match="Found: 2, Expected 3"):
        Envelope.from_dict(envelope).verify(keys, quorum)


def test_the_decision_stands_in_what_they_signed(envelope: dict[str, Any]) -> None:
    header = json.loads(Envelope.from_dict(deepcopy(envelope)).payload)["header"]
    assert envelope["tally"]["data"]["decision"] == "approved"
    node = sha256(b"\0" + sha256(canonical_json(envelope["tally"])).digest()).digest()
    index = envelope["index"]
    last = envelope["size"] - 1
    for sibling in map(bytes.fromhex, envelope["path"]):  # RFC 9162, section 2.1.3.2
        if index % 2 or index == last:
            node = sha256(b"\1" + sibling + node).digest()
            while index and index % 2 == 0:
                index = index // 2
                last = last // 2
        else:
            node = sha256(b"\1" + node + sibling).digest()
        index = index // 2
        last = last // 2
    assert node.hex() == header["entries"]
