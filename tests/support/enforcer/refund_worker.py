"""An application process. It reads one tool call from each line, and prints the permit or the error's code."""

import json
import sys

from agent_consensus import PermitClient
from agent_consensus.errors import PermitError

if __name__ == "__main__":
    permits = PermitClient(sys.argv[1])
    for line in sys.stdin:
        agent, tool, amount = line.split()
        try:
            # All processes share the conversation, so that identical calls could steal each other's approvals.
            permit = permits.permit(agent, tool, {"amount": int(amount)}, wait=False, conversation="shared")
            print("PAID", json.dumps(permit.text), flush=True)
        except PermitError as error:
            print(error.reason, json.dumps(str(error)), flush=True)
