"""The names for which tests ask a node's reflection service."""

from __future__ import annotations

_VOTING = "replication/v1/voting.proto"
_HEALTH = "grpc_health/v1/health.proto"
_DETAILS = "google/rpc/error_details.proto"

SYMBOLS: dict[str, str | None] = {
    "replication.v1.VotingService": _VOTING,
    "replication.v1.VotingService.Propose": _VOTING,
    "replication.v1.ClusterService.ListVoters": "replication/v1/cluster.proto",
    "replication.v1.ProposeRequest": _VOTING,
    "replication.v1.ProposeRequest.action": _VOTING,
    "replication.v1.ProposeRequest._seen": _VOTING,  # the oneof of an optional field
    "replication.v1.VoteValue": _VOTING,
    "replication.v1.VOTE_VALUE_APPROVE": _VOTING,
    "replication.v1.VoteValue.VOTE_VALUE_APPROVE": _VOTING,
    "grpc.health.v1.Health.Check": _HEALTH,
    "grpc.health.v1.HealthCheckResponse.ServingStatus": _HEALTH,
    "grpc.health.v1.HealthCheckResponse.SERVING": _HEALTH,
    "grpc.health.v1.HealthCheckResponse.ServingStatus.SERVING": _HEALTH,
    "google.rpc.BadRequest.FieldViolation": _DETAILS,
    "google.rpc.BadRequest.FieldViolation.field": _DETAILS,
    "replication.v1.VotingService.Missing": None,
    "replication.v1.VotingService.Propose.action": None,
    "replication.v1.ProposeRequest.missing": None,
    "replication.v1.VoteValue.DECISION_APPROVED": None,
    "replication.v1.Missing": None,
    "missing": None,
    "": None,
}
"""A symbol of each kind with the file that declares it, and names that do not exist."""
