"""Authorize a model's tool call with the AuthZEN client apparitor, and wait for approvers if the call needs them.

Usage: ACP_SIDECAR_TOKEN=$(acp sidecar token agent-7 --dir demo) python authzen_agent.py 127.0.0.1:8090 900
"""

import asyncio
import json
import os
import sys
import uuid

from apparitor.config import ScannerConfig
from apparitor.decision import Verdict
from apparitor.engine import AuthorizationEngine


async def main(address: str, amount: int) -> None:
    config = ScannerConfig(
        pdp_url=f"http://{address}",
        allow_insecure_pdp=True,  # The sidecar is on this host.
        default_headers={"Authorization": f"Bearer {os.environ['ACP_SIDECAR_TOKEN']}"},
        agent_id="agent-7",
        redact_arguments=False,  # The voters must see the values that the tool will receive.
        max_argument_bytes=1_000_000,
        read_timeout_s=30,
        request_budget_s=30,
    )
    contexts: list[dict[str, str]] = []
    # The predicate is apparitor's only access to the context of a decision.
    engine = AuthorizationEngine(config, review_predicate=lambda context: bool(contexts.append(context)))
    arguments = json.dumps({"amount": amount})
    call = {"type": "function", "function": {"name": "transfer_funds", "arguments": arguments}}
    run = {"conversation_id": str(uuid.uuid4())}  # A retry in this conversation finds the pending call.
    result = await engine.evaluate_tool_calls([call], run)
    while contexts and contexts[-1]["outcome"] == "pending":
        print("waiting for approval:", contexts[-1]["proposal_id"] or "queued", flush=True)
        await asyncio.sleep(2)
        contexts.clear()
        result = await engine.evaluate_tool_calls([call], run)
    await engine.aclose()
    if result.verdict is not Verdict.ALLOW:
        sys.exit(f"not permitted: {contexts[-1]['message'] if contexts else result.reason}")
    print("permitted:", arguments)  # Run the tool here, with exactly these arguments.


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
