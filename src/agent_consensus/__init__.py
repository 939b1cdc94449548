"""The client with which an AI agent requests permits from an Agent Consensus cluster.

The client talks only to the sidecar on the agent's host. It holds no key, and has no thread or open connection.

Example:
    ```python
    from agent_consensus import PermitClient, protect

    permits = PermitClient()

    @protect(permits, "agent-7")
    def transfer_funds(amount: int, to: str) -> str:
        return f"sent {amount} to {to}"
    ```

The public API consists of the names in `__all__` of this module, of `agent_consensus.errors`, and of the module for
each agent framework in `agent_consensus.integrations`. All other modules are internal and can change in any release.

Names are imported on first use, because the voters import this package's formats and need nothing else.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from agent_consensus.client import Gate, PermitClient
    from agent_consensus.integrations._decorator import protect
    from agent_consensus.pending import PendingCall
    from agent_consensus.results import AgentStatus, GateResult, Permit

__all__ = ["AgentStatus", "Gate", "GateResult", "PendingCall", "Permit", "PermitClient", "__version__", "protect"]

__version__: Final = "0.5.0"

_MODULES: Final = {
    "AgentStatus": "results",
    "Gate": "client",
    "GateResult": "results",
    "PendingCall": "pending",
    "Permit": "results",
    "PermitClient": "client",
    "protect": "integrations._decorator",
}
"""The module that defines each lazily imported name."""


def _load(name: str) -> object:
    """Import and return a public name on first use (PEP 562)."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # A type checker that sees `__getattr__` accepts every misspelled name.
    __getattr__ = _load
