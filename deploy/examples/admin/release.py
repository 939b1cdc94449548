"""Release agent-7 with the generated gRPC stubs.

Run it beside the cluster directory `demo`, with the addresses of node-1, node-2 and node-3 as arguments. Those nodes
must pin the operator's key.
"""

import json
import sys
from pathlib import Path

import grpc

from replication.v1.common_pb2 import Decision
from replication.v1.voting_pb2 import VOTE_VALUE_APPROVE, CastVoteRequest, ProposeRequest
from replication.v1.voting_pb2_grpc import VotingServiceStub

files = ("ca/ca.crt", "clients/operator.key", "clients/operator.crt")
credentials = grpc.ssl_channel_credentials(*(Path("demo", name).read_bytes() for name in files))
# A node that is slightly behind may not have the proposal yet, so let gRPC retry.
retry = {"maxAttempts": 5, "initialBackoff": "0.5s", "maxBackoff": "4s", "backoffMultiplier": 2}
codes = {"retryableStatusCodes": ["NOT_FOUND", "FAILED_PRECONDITION", "UNAVAILABLE"]}
config = json.dumps({"methodConfig": [{"name": [{}], "retryPolicy": retry | codes}]})
nodes = []
for number, address in enumerate(sys.argv[1:], start=1):
    options = [("grpc.ssl_target_name_override", f"node-{number}.voter.acp"), ("grpc.service_config", config)]
    nodes.append(VotingServiceStub(grpc.secure_channel(address, credentials, options)))

proposal = nodes[0].Propose(ProposeRequest(request_id="release-1", action="release", target="agent-7"), timeout=30)
for node in nodes:
    vote = CastVoteRequest(request_id=proposal.id, proposal_id=proposal.id, value=VOTE_VALUE_APPROVE)
    proposal = node.CastVote(vote, timeout=30)
print(proposal.action, proposal.target, Decision.Name(proposal.decision))
