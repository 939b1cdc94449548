"""A plain function that runs only with a permit.

    acp up --dir demo --detach --policy cel:deploy/examples/policies/payments.toml
    export ACP_SIDECAR=unix:demo/agent.sock
    python deploy/examples/agents/protected_function.py

The third transfer waits until you approve it with `acp vote`.
"""

from decimal import Decimal

from agent_consensus import PermitClient, protect
from agent_consensus.errors import PermitDeniedError

permits = PermitClient()


@protect(permits, "agent-7")
def transfer_funds(amount: Decimal, currency: str = "EUR") -> str:
    """Transfer money."""
    return f"Transferred {amount} {currency}"


def main() -> None:
    """Make three transfers as agent-7."""
    for amount in ("899.50", "9000", "4200"):
        try:
            print(transfer_funds(Decimal(amount)), flush=True)
        except PermitDeniedError as error:
            print(f"Denied: {error}", flush=True)


if __name__ == "__main__":
    main()
