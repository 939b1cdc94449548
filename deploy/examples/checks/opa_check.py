"""A custom check that asks Open Policy Agent. Name it in a policy file with `entry = "opa_check:payments"`.

Start OPA with `opa run --server --addr 127.0.0.1:8181 --skip-version-check payments.rego`.
"""

import os

import httpx2

from replication.policy import Finding, ToolCallInput

opa = httpx2.AsyncClient(
    base_url=os.environ.get("OPA_URL", "http://127.0.0.1:8181"),
    # By default, OPA skips a rule in which a built-in function fails, even a rule that would deny.
    params={"strict-builtin-errors": "true"},
    trust_env=False,  # The arguments must not travel through a proxy.
)


async def payments(call: ToolCallInput) -> Finding | None:
    """Allow the call, deny it or send it to review, as the rule `verdict` says."""
    document = {"tool": call.tool, "arguments": call.arguments}
    response = await opa.post("/v1/data/payments/verdict", json={"input": document})
    verdict = response.raise_for_status().json()["result"]
    if verdict != "allow":
        return Finding("opa", "the payment rules object to this call", deny=verdict == "deny")
    return None
