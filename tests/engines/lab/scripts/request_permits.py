"""Request permits with one long-lived client until the standard input closes, and print a JSON line for each.

Usage: request_permits.py unix:PATH|HOST:PORT AGENT TOOL ARGUMENTS INTERVAL

If they are set, ACP_SIDECAR_TOKEN is the token for a sidecar, and PROMPT is the user's message in the transcript.
"""

import json
import os
import select
import sys
import time

from agent_consensus import PermitClient


def main(address: str, agent: str, tool: str, arguments: str, interval: str) -> None:
    messages = [{"role": "user", "content": os.environ.get("PROMPT", "Continue with your task.")}]
    client = PermitClient(address)
    while not select.select([sys.stdin], [], [], float(interval))[0]:
        refusal = None
        try:
            client.permit(agent, tool, json.loads(arguments), wait=False, messages=messages)
        except Exception as error:
            refusal = f"{time.strftime('%T')} {type(error).__name__}: {error}"
        print(json.dumps({"refusal": refusal}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
