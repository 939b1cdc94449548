"""A support agent behind a web server. A run pauses while a call waits for approvers, and resumes on their decision.

Start `acp dev --policy support.toml` in this directory, and then `uvicorn --factory app:main`. The server has no
authentication: before you deploy it, check that each request comes from the ticket's customer.
"""

import logging
import os
import sqlite3
from collections import defaultdict
from threading import Lock, Thread
from typing import Annotated, Any

from fastapi import Body, FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from langchain.agents import create_agent
from langchain_core.language_models import BaseChatModel
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.sqlite import SqliteSaver
from scripted_model import ScriptedModel
from shop import Order, Shop

from agent_consensus import PendingCall, PermitClient
from agent_consensus.errors import AgentBlockedError, PermitUnavailableError
from agent_consensus.integrations.langchain import PermitMiddleware

AGENT = "support"

logger = logging.getLogger(__name__)


class SupportDesk:
    """The agent, with one conversation for each ticket."""

    def __init__(
        self, model: BaseChatModel | str, shop: Shop, permits: PermitClient, checkpointer: BaseCheckpointSaver
    ) -> None:
        self.shop = shop
        self._permits = permits
        self._locks = defaultdict[str, Lock](Lock)
        self._agent = create_agent(
            model,
            [shop.lookup_order, shop.refund, shop.send_email],
            system_prompt="You help the customers of a shop with their orders.",
            middleware=[PermitMiddleware(permits, AGENT, context=lambda order: {"order": order})],
            checkpointer=checkpointer,
        )

    def handle(self, ticket: str, order: Order, text: str) -> None:
        """Run the agent on a customer's message, until it answers or pauses."""
        with self._locks[ticket]:
            self._agent.invoke({"messages": text}, _config(ticket), context=order)

    def resume_decided(self, *, wait: bool) -> None:
        """Resume each run whose call was approved, was denied or has expired. With `wait`, never return."""
        for call in self._permits.decisions(AGENT, wait=wait):
            try:
                with self._locks[call.conversation]:
                    self._agent.invoke(None, _config(call.conversation), context=call.context["order"])
            except Exception:  # One failed ticket must not stop the others.
                logger.exception("Cannot resume ticket %s", call.conversation)

    def status(self, ticket: str) -> dict[str, Any]:
        """Return the calls for which a ticket waits, or else the agent's last answer."""
        with self._locks[ticket]:
            calls = self._permits.pending(AGENT, ticket)
            messages = self._agent.get_state(_config(ticket)).values.get("messages")
        if calls:
            return {"waiting": [_summary(call) for call in calls]}
        return {"answer": messages[-1].text if messages else ""}


def _summary(call: PendingCall) -> dict[str, Any]:
    return {"tool": call.tool, "until": call.deadline, "review": call.url or call.proposal_id}


def _config(ticket: str) -> dict[str, Any]:
    return {"configurable": {"thread_id": ticket}}


def create_app(desk: SupportDesk) -> FastAPI:
    """Return the web application of a support desk."""
    app = FastAPI()

    def require_order(ticket: str) -> Order:
        if (order := desk.shop.order_of(ticket)) is None:
            raise HTTPException(404, "The ticket does not exist.")
        return order

    @app.post("/tickets/{ticket}")
    def write(ticket: str, text: Annotated[str, Body(embed=True)]) -> dict[str, Any]:
        desk.handle(ticket, require_order(ticket), text)
        return desk.status(ticket)

    @app.get("/tickets/{ticket}")
    def read(ticket: str) -> dict[str, Any]:
        require_order(ticket)
        return desk.status(ticket)

    @app.exception_handler(AgentBlockedError)
    @app.exception_handler(PermitUnavailableError)
    def unavailable(_request: Request, error: Exception) -> JSONResponse:
        logger.error("The agent cannot run: %s", error)
        return JSONResponse({"detail": "Support is unavailable. Try again later."}, 503)

    return app


def main() -> FastAPI:
    """Assemble the server. To use a real model, set MODEL to its LangChain name, in the form PROVIDER:MODEL."""
    checkpointer = SqliteSaver(sqlite3.connect("tickets.db", check_same_thread=False))
    desk = SupportDesk(os.environ.get("MODEL") or ScriptedModel(), Shop(), PermitClient(), checkpointer)
    Thread(target=desk.resume_decided, kwargs={"wait": True}, daemon=True).start()
    return create_app(desk)
