"""A voter that asks Open Policy Agent, which serves voter.rego.

Start OPA, and run `acp up --policy opa_voter.py`.
"""

import os
from dataclasses import asdict

import httpx2

from replication.policy import ProposalInput

opa = httpx2.AsyncClient(
    base_url=os.environ.get("OPA_URL", "http://127.0.0.1:8181"),
    # By default, OPA skips a rule in which a built-in function fails, even a rule that would reject.
    params={"strict-builtin-errors": "true"},
    trust_env=False,  # The evidence must not travel through a proxy.
)


async def vote(proposal: ProposalInput) -> object:
    """Return the value of the rule `vote`, which is a vote with its reason, or null."""
    response = await opa.post("/v1/data/acp/vote", json={"input": asdict(proposal)})
    # The result is missing if OPA has not loaded the rule. That raises too, so the node tries again.
    return response.raise_for_status().json()["result"]
