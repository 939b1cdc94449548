"""Tests of the decorator `protect` against a real cluster."""

from __future__ import annotations

import asyncio
import inspect
import json
from collections.abc import AsyncGenerator, Generator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from functools import partial
from typing import Any
from uuid import uuid4

import pytest
from langchain_core.tools import tool
from pydantic import validate_call
from tests.frameworks.conftest import GatedWorld, open_calls
from tests.support.enforcer.permits import approvers_decide, running_sidecar, signed_form
from tests.support.real_cluster import Cluster, until

from agent_consensus import PermitClient, protect
from agent_consensus.formats.tools import tool_name
from agent_consensus.integrations._common import Enforcement
from replication.errors import (
    AgentBlockedError,
    CallerError,
    InvalidToolCallError,
    PermitDeniedError,
    ReviewExpiredError,
)

pytestmark = pytest.mark.cluster


def test_protect_with_every_kind_of_parameter_shows_all_values_by_name(
    permits: PermitClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []
    admit = permits.admit
    monkeypatch.setattr(permits, "admit", lambda call, wait: calls.append(call) or admit(call, wait))  # type: ignore[func-returns-value]
    missing = object()

    @protect(permits, "protect/kinds", ignore=["db"])
    def pay(db: object, to: str = "anna", /, amount: int = 5, *rest: int, note: Any = missing, **more: Any) -> Any:
        return db, to, amount, rest, note, more

    assert pay(missing, "bo", 7, 8, urgent=True) == (missing, "bo", 7, (8,), missing, {"urgent": True})
    assert pay(missing) == (missing, "anna", 5, (), missing, {})
    assert [json.loads(call.arguments) for call in calls] == [
        {"to": "bo", "amount": 7, "rest": [8], "urgent": True},
        {"to": "anna", "amount": 5},
    ]
    with pytest.raises(PermitDeniedError, match="not abroad"):
        pay(missing, abroad=True)
    for arguments in ({"to": "eve"}, {"db": "hidden"}, {"note": missing}):
        with pytest.raises(InvalidToolCallError):
            pay(missing, "bo", **arguments)


def test_protect_with_methods_judges_every_argument_but_the_receiver(permits: PermitClient) -> None:
    protected = protect(permits, "protect/methods")

    class Account:
        @protected
        def pay(self, amount: Decimal) -> object:
            return self

        @protected
        @classmethod
        async def open(cls, amount: int) -> object:
            return cls

        @staticmethod
        @protected
        def audit(cls: object, amount: int) -> None:
            pass

    account = Account()
    assert (account.pay(Decimal("999.99")), asyncio.run(Account.open(1))) == (account, Account)
    with pytest.raises(PermitDeniedError, match=r"Account\.pay: .*too much"):
        account.pay(Decimal("5000.01"))
    with pytest.raises(InvalidToolCallError, match="'cls'"):
        Account.audit(object(), 1)


def test_protect_with_generators_runs_no_code_without_permit_and_forwards_sent_values(permits: PermitClient) -> None:
    @protect(permits, "protect/generators")
    def pay(amount: int) -> Generator[int, int, None]:
        yield (yield amount)

    @protect(permits, "protect/generators")
    async def apay(amount: int) -> AsyncGenerator[int, int]:
        try:
            yield (yield amount)
        except KeyError:
            yield 0

    async def drive(amount: int) -> list[int]:
        generator = apay(amount)
        items = [await anext(generator), await generator.asend(2), await generator.athrow(KeyError())]
        return items + [item async for item in generator]

    generator = pay(1)
    assert [next(generator), generator.send(2), *asyncio.run(drive(1))] == [1, 2, 1, 2, 0]
    assert (inspect.isgeneratorfunction(pay), inspect.isasyncgenfunction(apay)) == (True, True)
    with pytest.raises(PermitDeniedError):
        next(pay(9000))
    with pytest.raises(PermitDeniedError):
        asyncio.run(drive(9000))


def test_protect_below_framework_decorator_keeps_schema(permits: PermitClient) -> None:
    def pay(amount: Decimal, abroad: bool = False) -> str:
        """Pay an amount."""
        return f"paid {amount}"

    protected = tool(protect(permits, "protect/framework")(pay))
    assert (protected.args, protected.invoke({"amount": "5"})) == (tool(pay).args, "paid 5")
    with pytest.raises(PermitDeniedError):
        protected.invoke({"amount": 5, "abroad": "yes"})


def test_protect_with_argument_modified_while_waiting_runs_approved_values(
    bank: Cluster, permits: PermitClient
) -> None:
    @protect(permits, "protect/modified")
    def pay(amount: int, payees: list[str]) -> list[str]:
        return payees

    payees = ["anna"]
    with ThreadPoolExecutor() as pool:
        result = pool.submit(pay, 2000, payees)
        until(lambda: open_calls(bank, "protect/modified"))
        payees.append("eve")
        approvers_decide(bank, "protect/modified")
    assert result.result() == ["anna"]


def test_protect_with_opaque_argument_is_invalid(permits: PermitClient) -> None:
    @protect(permits, "protect/opaque", conversation=lambda: "chat-1", wait=False)
    def pay(amount: int, note: Any) -> str:
        return "paid"

    assert pay(1, [1311223344556677889, float("inf"), "x" * 50_000]) == "paid"
    with pytest.raises(InvalidToolCallError):
        pay(1, "x" * 70_000)


def test_protect_without_conversation_withdraws_call_when_wait_ends(bank: Cluster, permits: PermitClient) -> None:
    @protect(permits, "protect/timeout", wait=0.01)
    def pay(amount: int) -> None:
        pytest.fail("the call was not approved")

    with pytest.raises(ReviewExpiredError):
        pay(2000)
    until(lambda: not open_calls(bank, "protect/timeout"))


def test_protect_above_another_decorator_or_ignoring_a_variadic_raises_caller_error(world: GatedWorld) -> None:
    def pay(amount: int, **options: Any) -> None:
        pass

    for function in (validate_call(pay), partial(validate_call(pay), 1)):
        with pytest.raises(CallerError, match="innermost"):
            protect(world.gate, "agent-7", name="pay")(function)
    with pytest.raises(CallerError, match="named parameters"):
        protect(world.gate, "agent-7", ignore=["options"])(pay)


def test_protect_with_incomplete_call_requests_no_permit(permits: PermitClient) -> None:
    with pytest.raises(TypeError):
        protect(permits, "protect/incomplete", name="pay")(lambda amount, to: None)(9000)  # type: ignore[call-arg]


@pytest.mark.parametrize("conversation", [lambda: None, uuid4])
def test_protect_with_conversation_that_is_not_text_raises_caller_error(
    permits: PermitClient, conversation: Any
) -> None:
    with pytest.raises(CallerError, match="conversation"):
        protect(permits, "protect/conversation", name="pay", conversation=conversation)(lambda amount: None)(1)


def test_long_tool_name_is_shortened_once_by_every_entry_point(bank: Cluster, permits: PermitClient) -> None:
    name = "t" * 300
    call = Enforcement(permits, "fidelity").prepare(name, {}).call
    with running_sidecar(bank, "--agent", "fidelity") as sidecar:
        remote = PermitClient(sidecar.address)
        granted = [permits.admit(call, 0), permits.permit("fidelity", name, {}), remote.permit("fidelity", name, {})]
    assert {signed_form(permit).request.tool for permit in granted} == {tool_name(name)}


def test_protect_with_gate_enforces_holds_and_restrictions(world: GatedWorld) -> None:
    delete = protect(world.gate, "agent-7")(world.delete)
    send = protect(world.gate, "agent-7", name="send_mail")(world.delete)
    world.decide("restrict")
    delete("/x")
    with pytest.raises(PermitDeniedError):
        send("/y")
    world.decide("quarantine")
    with pytest.raises(AgentBlockedError):
        delete("/z")
    assert world.calls == ["/x"]


@pytest.mark.parametrize(
    "options", [{"ignore": ["pth"]}, {"ignore": "path"}, {"wait": False}, {"wait": -1}, {"context": {"at": Decimal(1)}}]
)
def test_protect_with_ineffective_option_raises_caller_error(
    permits: PermitClient, world: GatedWorld, options: dict[str, Any]
) -> None:
    with pytest.raises(CallerError):
        protect(permits, "agent-7", **options)(world.delete)


def test_protect_without_a_slot_raises_a_denial_instead_of_waiting(permits: PermitClient, crowded: str) -> None:
    @protect(permits, crowded)
    def pay(amount: int) -> int:
        return amount

    with pytest.raises(ReviewExpiredError):
        pay(2000)
    assert pay(900) == 900
