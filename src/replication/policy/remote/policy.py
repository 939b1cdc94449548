"""The policy of kind "http"."""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial
from pathlib import Path
from typing import Final

from replication.policy.engine import PolicyInput, ProposalInput, lost_evaluation
from replication.policy.evaluation import Answer, Evaluation
from replication.policy.remote.connection import PolicyServer, ServerError
from replication.policy.remote.decisions import UnrepresentableError, ask_authzen, ask_opa
from replication.policy.remote.settings import HttpProtocol, HttpSettings

_ASK_BY_PROTOCOL: Final = {HttpProtocol.OPA: ask_opa, HttpProtocol.AUTHZEN: ask_authzen}


class HttpPolicy:
    """A policy that asks a server. Without a valid answer from the server, the policy fails.

    Raises:
        PolicyError: The token file cannot be read.
    """

    rules: Final = ()
    checks: Final = ()

    def __init__(self, settings: HttpSettings, node_dir: Path) -> None:
        self._ask_server = partial(_ASK_BY_PROTOCOL[settings.protocol], PolicyServer(settings, node_dir), settings)
        # A policy that was written for tool calls would approve releases or reject quarantines by accident.
        self._sends_proposals = settings.send_proposals

    def evaluate(self, policy_input: PolicyInput) -> Evaluation | Awaitable[Evaluation]:
        """Ask the server, unless the input is a proposal that the server does not decide."""
        if isinstance(policy_input, ProposalInput) and not self._sends_proposals:
            return Evaluation(Answer.NONE, "the policy server decides only on tool calls")
        return self._ask(policy_input)

    async def _ask(self, policy_input: PolicyInput) -> Evaluation:
        try:
            return await self._ask_server(policy_input)
        except UnrepresentableError:
            return Evaluation(Answer.INVALID, "an argument cannot be written as JSON for the policy server")
        except ServerError as error:
            return lost_evaluation(f"has no answer: {error}")
