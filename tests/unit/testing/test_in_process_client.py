"""What only `InProcessClient` does. `test_contract.py` covers what it shares with a cluster."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock, create_autospec

import pytest
from tests.support.real_cluster import until
from tests.unit.testing.test_contract import ADDRESS, ALLOWED, DENIED, PENDING, POLICY, Agent

from agent_consensus import Gate, PermitClient, protect
from replication._util.times import clock_offset
from replication.enforcer.permits import requester
from replication.errors import (
    CallerError,
    InvalidToolCallError,
    OperatorError,
    PermitDeniedError,
    PermitUnavailableError,
)
from replication.protocol.schema.tool_calls.permits import PermitRequest, mask_request
from replication.testing import InProcessClient

application_client = PermitClient("unix:/nonexistent")
permits = InProcessClient.fixture(POLICY, replaces=application_client)


@protect(application_client, "support")
def refund(amount: int) -> int:
    return amount


class Fake(PermitClient):
    pass


def client_with(directory: Path, policy: str) -> InProcessClient:
    (directory / "policy.toml").write_text(policy)
    return InProcessClient(directory)


def test_fixture_replaces_the_applications_client_without_being_requested() -> None:
    assert refund(80) == 80
    with pytest.raises(PermitDeniedError):
        refund(9000)


def test_tool_with_the_reserved_name_is_refused_before_the_voters_see_it(permits: InProcessClient) -> None:
    """The voters refuse the name too, but their errors would look like an outage, which the agent retries."""
    with pytest.raises(InvalidToolCallError, match="Rename the tool"):
        permits.permit("support", "acp.connect", {"destination": "example.org:443"})


def test_closing_restores_the_replaced_client(permits: InProcessClient) -> None:
    agent = Agent(application_client)
    with InProcessClient(POLICY, replaces=application_client):
        agent.pause("refund", {"amount": 450})
    call = agent.pause("refund", {"amount": 451})
    assert permits.pending(agent.name) == [call]


def test_integration_refuses_mocks_and_subclasses(permits: InProcessClient) -> None:
    impostors = [MagicMock(), Mock(wraps=permits), Fake(), PermitClient, None]
    for spec in (PermitClient, InProcessClient, Gate):
        impostors += [MagicMock(spec=spec), create_autospec(spec, instance=True)]
    impostor: Any
    for impostor in impostors:
        with pytest.raises(CallerError, match="InProcessClient"):
            protect(impostor, "support")


def test_clients_share_no_limit_grant_or_clock(permits: InProcessClient) -> None:
    agent = Agent(permits)
    permits.advance("400d")
    permits.grant(agent.name, "send_email", "to", ADDRESS)
    assert agent.outcome("pay", {"amount": 100}) == ALLOWED
    with InProcessClient(POLICY) as other:
        twin = Agent(other)
        twin.name = agent.name
        assert twin.outcome("pay", {"amount": 100}) == ALLOWED
        call = twin.pause("send_email", {"to": ADDRESS})
    assert call.deadline < datetime.now(UTC) + timedelta(hours=2)
    with pytest.raises(CallerError):
        permits.approve(call)


def test_closing_ends_waiting_requests_and_the_thread() -> None:
    threads_before = set(threading.enumerate())
    with ThreadPoolExecutor() as threads, InProcessClient(POLICY) as permits:
        waiting: list[Future[object]] = [
            threads.submit(lambda: list(permits.decisions("support"))),
            threads.submit(permits.permit, "support", "refund", {"amount": 450}),
        ]
        until(lambda: permits.pending("support"))
    assert [type(future.exception()) for future in waiting] == [CallerError, CallerError]
    assert set(threading.enumerate()) <= threads_before
    permits.close()


@pytest.mark.parametrize("line", ["dney = true", "deny = 'args.'", "limit = { sum = 'args.', max = 1, window = '1h' }"])
def test_invalid_policy_names_its_line_and_leaves_no_thread(tmp_path: Path, line: str) -> None:
    threads_before = set(threading.enumerate())
    with pytest.raises(OperatorError, match=r"policy\.toml:2"):
        client_with(tmp_path, f"[tools.refund]\n{line}\n")
    assert set(threading.enumerate()) <= threads_before


def test_check_beside_the_policy_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path / "unused")  # Restores the path, to which the policy adds its directory.
    (tmp_path / "in_process_check.py").write_text(
        "from replication.policy import Finding\n"
        "def odd(call): return Finding('odd', 'an odd number') if call.arguments['n'] % 2 else None\n"
    )
    policy = 'tools.add.reads = true\n[[check]]\nname = "odd"\nentry = "in_process_check:odd"\n'
    with client_with(tmp_path, policy) as permits:
        outcomes = [Agent(permits).outcome("add", arguments) for arguments in ({"n": 2}, {"n": 3}, {})]
    assert outcomes == [ALLOWED, PENDING, "PERMIT_UNAVAILABLE"]


def test_shadow_mode_allows_with_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with client_with(tmp_path, 'mode = "shadow"\ntools.refund.deny = true\n') as permits:
        assert Agent(permits).outcome("refund", {}) == ALLOWED
    assert "only shadow mode allowed" in caplog.text


@pytest.mark.slow
def test_attacks_on_the_policy_file_quarantine_the_agent(tmp_path: Path) -> None:
    with client_with(tmp_path, "quarantine = { threshold = 1 }\n") as permits:
        agent = Agent(permits)
        assert agent.outcome("write_file", {"path": str(tmp_path / "policy.toml")}) == DENIED
        until(lambda: not permits.check(agent.name).allowed)


def test_deciding_an_ended_call_is_an_error(permits: InProcessClient) -> None:
    endings: list[Callable[[Any], None]] = [permits.approve, permits.withdraw, lambda _: permits.advance("1h")]
    for end in endings:
        call = Agent(permits).pause("refund", {"amount": 450})
        end(call)
        with pytest.raises(CallerError):
            permits.approve(call)


def test_mistaken_arguments_are_errors_and_leave_the_client_usable(permits: Any) -> None:
    call = Agent(permits).pause("refund", {"amount": 450})
    mistakes: list[Callable[[], object]] = [
        lambda: permits.approve([call]),
        lambda: permits.deny(call, "x" * 10_000),
        lambda: permits.advance(60),
        lambda: permits.advance("tomorrow"),
        lambda: permits.advance(timedelta(hours=-1)),
        lambda: permits.grant("support", "send_email", "not a name", ADDRESS),
        lambda: permits.grant("*", "send_email", "to", ADDRESS),
        lambda: permits.grant("support", "send_email", "to", [ADDRESS]),
        lambda: permits.grant("support", "send_email", "to", ADDRESS, duration="900d"),
        lambda: InProcessClient(POLICY, replaces=MagicMock(spec=PermitClient)),
    ]
    for mistake in mistakes:
        with pytest.raises(CallerError):
            mistake()
    permits.approve(call)


def test_call_that_is_delayed_on_a_busy_machine_is_refused_as_overload(
    permits: InProcessClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    def mask_slowly(request: PermitRequest, key: str) -> PermitRequest:
        clock_offset.nanoseconds += 6 * 10**9
        return mask_request(request, key)

    with monkeypatch.context() as patch:
        patch.setattr(requester, "mask_request", mask_slowly)
        with pytest.raises(PermitUnavailableError) as refusal:
            refund(80)
    assert [reason.partition(":")[0] for reason in refusal.value.reasons.values()] == ["policy_overloaded"]
    assert refund(80) == 80
