"""Tests of `acp policy reload` and SIGHUP on a running cluster, and of what `acp status` and `acp doctor` report."""

from __future__ import annotations

import json
import re
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event

import pytest
from tests.support.client_config import with_credentials
from tests.support.policy.function_policies import function_policy
from tests.support.protocol.approvers import Phone
from tests.support.real_cluster import APPROVE_ALL, WAIT_SECONDS, Cluster, provisioned_cluster, run_acp, until

from agent_consensus import PermitClient
from agent_consensus.errors import PermitUnavailableError
from replication._util.codec import encode
from replication._util.files import write_private
from replication.admin.doctor.policy_status import RESTART_WARNING
from replication.admin.enrollment import pins
from replication.api.client import Client
from replication.api.messages.cluster import PolicyInfo, ReloadPolicyRequest
from replication.cli.common.main import ExitCode
from replication.errors import PermissionDeniedError, PermitDeniedError, PermitPendingError
from replication.node.setup.directory import NodeDirectory
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.crypto.pki import key_digest
from replication.protocol.crypto.roles import Role

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

DENY_SECRET = """\
[tools.get_secret]
deny = { when = "true", reason = "no secrets" }
"""

MODULE = """\
import os, pathlib, time
from reload_limits import LIMIT
from replication.policy import Finding

def check(call):
    tool = call.tool
    if tool == "crash":
        os._exit(3)
    if tool == "slow":
        marker = pathlib.Path(call.arguments["marker"])
        marker.with_name(call.voter).touch()
        while not marker.exists():
            time.sleep(0.01)
        time.sleep(1)  # Outlast the time that a stopped worker gets to exit.
        return None
    return None if call.arguments["amount"] < LIMIT else Finding("own", "too much", deny=True)
"""

DENY_LIST_MODULE = """\
import pathlib, time
from replication.policy import Finding

DENIED = pathlib.Path(__file__).with_name("denied.txt").read_text().split()

def check(call):
    if "marker" in call.arguments:
        marker = pathlib.Path(call.arguments["marker"])
        marker.with_name(call.voter).touch()
        while not marker.exists():
            time.sleep(0.01)
    return Finding("own", "listed", deny=True) if call.tool in DENIED else None
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    root = tmp_path_factory.mktemp("reload")
    (root / "rules.toml").write_text(APPROVE_ALL)
    policy = PolicySettings(PolicyKind.FILE, str(root / "rules.toml"))
    with provisioned_cluster(root / "c", start=False, policy=policy) as cluster:
        # The nodes start without the fork server, whose module path is fixed.
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", str(root), prepend=":")
            cluster.local.start()
        until(lambda: all(NodeDirectory(cluster.node_dir(node)).socket.exists() for node in cluster.ids))
        cluster.start()
        cluster.start_gate()
        yield cluster


@pytest.fixture
def cluster(shared: Cluster) -> Cluster:
    """Return the cluster, with a policy file that approves everything."""
    is_edited = rules(shared).read_text() != APPROVE_ALL
    if is_edited or any(
        info.kind != "file" or "own" in info.checks or info.pending_change for info in policies(shared)
    ):
        rules(shared).write_text(APPROVE_ALL)
        reload(shared, "--policy", str(rules(shared)), "--force")
    return shared


@pytest.fixture
def permits(cluster: Cluster) -> PermitClient:
    return cluster.permits()


def rules(cluster: Cluster) -> Path:
    return cluster.directory.with_name("rules.toml")


def policies(cluster: Cluster) -> list[PolicyInfo]:
    with cluster.client("viewer") as client:
        reported = [client.status(node=node, timeout_seconds=WAIT_SECONDS).policy for node in cluster.ids]
    return [policy for policy in reported if policy is not None]


def reload(cluster: Cluster, *options: str) -> None:
    result = cluster.acp("policy", "reload", "--timeout", "60", *options)
    assert result.code == ExitCode.OK, result.err


def install_check(cluster: Cluster, entry: str) -> None:
    """Activate a check whose module is installed. Nodes would run their own copy of a module beside the policy."""
    (directory := cluster.directory.with_name("checks")).mkdir(exist_ok=True)
    reload(cluster, "--policy", str(function_policy(directory, check=entry).file))


def install_module(cluster: Cluster, limit: int) -> None:
    cluster.directory.with_name("reload_policy.py").write_text(MODULE)
    cluster.directory.with_name("reload_limits.py").write_text(f"LIMIT = {limit}\n")
    install_check(cluster, "reload_policy:check")


def install_deny_list(cluster: Cluster, tool: str) -> Path:
    """Activate a check that denies a tool, and return the data file that lists the tool."""
    denied = cluster.directory.with_name("denied.txt")
    denied.write_text(tool)
    cluster.directory.with_name("deny_list.py").write_text(DENY_LIST_MODULE)
    install_check(cluster, "deny_list:check")
    return denied


def doctor(cluster: Cluster) -> str:
    return json.dumps(cluster.acp("doctor", "--json").json)


@contextmanager
def edited(file: Path, old: str, new: str) -> Iterator[None]:
    original = file.read_text()
    assert old in original
    file.write_text(original.replace(old, new))
    try:
        yield
    finally:
        file.write_text(original)


def test_reload_of_edited_source_is_reported_until_it_is_active(cluster: Cluster, permits: PermitClient) -> None:
    before = policies(cluster)[0].digest
    rules(cluster).write_text(DENY_SECRET + APPROVE_ALL)
    until(lambda: all(info.changed_files == ("rules.toml",) for info in policies(cluster)))
    assert "EDIT NOT ACTIVE" in cluster.acp("status").out
    assert "rules.toml is not active" in doctor(cluster)
    permits.permit("editor", "get_secret", {})

    reload(cluster)
    with pytest.raises(PermitDeniedError):
        permits.permit("editor", "get_secret", {})
    [(digest, is_pending)] = {(info.digest, info.pending_change) for info in policies(cluster)}
    assert digest != before
    assert not is_pending
    assert digest in cluster.acp("status").out

    rules(cluster).write_text(APPROVE_ALL)
    reload(cluster)
    permits.permit("editor", "get_secret", {})  # The old policy's denial is no longer cached.


def test_reload_of_a_limit_keeps_its_total_or_reports_a_new_start(cluster: Cluster, permits: PermitClient) -> None:
    def write_limit(keys: str) -> None:
        table = f'[tools.wire]\ncontent = ["amount"]\nlimit = {{ sum = "args.amount", {keys} }}\n'
        rules(cluster).write_text(table + APPROVE_ALL)

    def new_limits() -> list[list[str]]:
        """Return the limits that start from zero according to a test of the policy, and then to its reload."""
        tested = cluster.acp("policy", "test", "--policy", str(rules(cluster)), "--from-cluster", "--json").json
        reloaded = cluster.acp("policy", "reload", "--json").json
        return [tested["new_limits"], *(node["new_limits"] for node in reloaded)]

    name = f"{rules(cluster).name}:wire"
    write_limit('max = 40, window = "1h"')
    assert new_limits() == [[name]] * 5
    permits.permit("payer", "wire", {"amount": 40})
    with pytest.raises(PermitDeniedError):
        permits.permit("payer", "wire", {"amount": 1})
    write_limit('max = 41, window = "1h", exceeded = "review"')
    assert new_limits() == [[]] * 5
    with cluster.client("viewer") as client:
        until(lambda: all(client.limits(node=node)[0].left == "1" for node in cluster.ids))
    with pytest.raises(PermitPendingError) as pending:
        permits.permit("payer", "wire", {"amount": 2}, wait=0)
    permits.permit("payer", "wire", {"amount": 1})
    with cluster.client("viewer") as client:
        cluster.approve(client.get_proposal(pending.value.proposal_id))
        until(lambda: client.limits()[0].used == "43")
    write_limit('max = 41, window = "300d"')
    assert new_limits() == [[name]] * 5
    permits.permit("payer", "wire", {"amount": 41})


def test_reload_of_unloadable_policy_keeps_old_policy_and_files(cluster: Cluster, permits: PermitClient) -> None:
    def files() -> dict[Path, bytes]:
        paths = (*cluster.directory.glob("node-*/*.*"), *cluster.directory.glob("node-*/policy/*"))
        return {file: file.read_bytes() for file in paths if file.suffix != ".log"}

    before = files(), [info.digest for info in policies(cluster)]
    broken = cluster.directory.with_name("broken.toml")
    broken.write_text('[[check]]\nname = "mine"\nentry = "no_such_module:check"')
    for options in ("--policy", str(broken)), ("--approvers", "no-such-group:2:1"):
        assert cluster.acp("policy", "reload", *options).code == ExitCode.OPERATOR
    assert (files(), [info.digest for info in policies(cluster)]) == before
    until(lambda: not any(info.load_error for info in policies(cluster)))
    permits.permit("survivor", "pay", {})


def test_reload_of_invalid_source_file_is_reported_until_the_next_edit(cluster: Cluster) -> None:
    reload(cluster, "--policy", str(rules(cluster)))
    valid = rules(cluster).read_text()
    rules(cluster).write_text('[[proposal]]\nwhen = "true"\nvote = "perhaps"\n')
    assert cluster.acp("policy", "reload").code == ExitCode.OPERATOR
    until(lambda: all("rules.toml" in info.load_error for info in policies(cluster)))
    rules(cluster).write_text(valid)
    until(lambda: not any(info.load_error or info.pending_change for info in policies(cluster)))


def test_sighup_reloads_own_files_and_reports_errors_and_restart_keys(cluster: Cluster) -> None:
    node_dir = cluster.node_dir("node-1")
    config = node_dir / "config.toml"
    before = policies(cluster)[0].digest
    with edited(config, 'file = "policy"', 'file = "misspelled.toml"'):
        cluster.signal("node-1", signal.SIGHUP)
        until(lambda: "misspelled.toml" in policies(cluster)[0].load_error)
        assert policies(cluster)[0].digest == before
        with edited(config, "misspelled.toml", "policy/rules.toml"):
            until(lambda: policies(cluster)[0].pending_change and not policies(cluster)[0].load_error)
    added = node_dir / "policy" / "added.toml"
    added.write_text('agents = ["trial"]\nmode = "shadow"')
    until(lambda: policies(cluster)[0].changed_files == ("added.toml",))
    with edited(config, "workers = 1", "workers = 2"):
        cluster.signal("node-1", signal.SIGHUP)
        until(lambda: policies(cluster)[0].shadow_agents)
        info = policies(cluster)[0]
        assert (info.restart_keys, info.load_error, info.pending_change) == (("permits.workers",), "", False)
    added.unlink()
    assert run_acp("policy", "reload", "--node-dir", str(node_dir)).code == ExitCode.OK
    assert (policies(cluster)[0].shadow_agents, policies(cluster)[0].restart_keys) == ((), ())


def test_reload_with_tls_certificate_alone_is_denied(cluster: Cluster) -> None:
    clients = cluster.directory / "clients"
    config = with_credentials(cluster.directory, clients / "admin.crt", clients / "admin.key")
    with Client(config) as client, pytest.raises(PermissionDeniedError):
        client.call(ReloadPolicyRequest(), node="node-1")


def test_reload_with_pinned_key_activates_files_of_that_node_only(cluster: Cluster, tmp_path: Path) -> None:
    certificate, key = cluster.issue(Role.OPERATOR, "name-from-ca")
    remote = tmp_path / "remote"  # The directory of an operator on another host, which has no sockets.
    (remote / "ca").mkdir(parents=True)
    for name in ("genesis.json", "ca/ca.crt"):
        (remote / name).write_bytes((cluster.directory / name).read_bytes())
    (remote / "clients").mkdir()
    (remote / "clients" / "operator.crt").write_bytes(certificate)
    write_private(remote / "clients" / "operator.key", key)
    command = ("policy", "reload", "--json")
    node_dir = cluster.node_dir("node-1")
    before = [info.digest for info in policies(cluster)]
    with ExitStack() as stack:
        pins.pin(node_dir, "alice", key_digest(certificate))
        stack.callback(pins.unpin, node_dir, "alice")
        stack.enter_context(edited(node_dir / "policy" / "rules.toml", APPROVE_ALL, DENY_SECRET + APPROVE_ALL))
        result = run_acp(*command, "--node", "node-1", directory=remote)
        assert result.code == ExitCode.OK, result.err
        assert [(row["node"], row["result"]) for row in result.json] == [("node-1", "changed")]
        assert "policy reload requested by alice" in cluster.log("node-1")
        after = policies(cluster)
        assert [info.digest != digest for info, digest in zip(after, before, strict=True)] == [True, *[False] * 3]
        assert (after[0].pending_change, after[0].restart_keys) == (False, ())

        everywhere = run_acp(*command, directory=remote)
        assert everywhere.code != ExitCode.OK
        assert [row["result"] for row in everywhere.json] == ["reloaded", "failed", "failed", "failed"]


def test_reload_to_new_approver_group_lets_group_decide(
    cluster: Cluster, permits: PermitClient, tmp_path: Path
) -> None:
    groups = {
        group: [Phone(cluster.genesis.cluster, f"{group}-{number}") for number in (1, 2)] for group in ("day", "night")
    }
    voting_rules = tmp_path / "voting.toml"
    voting_rules.write_text('[approval.groups]\nday = ["@day-1", "@day-2"]\nnight = ["@night-1", "@night-2"]')
    with cluster.client() as client, ExitStack() as stack:

        def call_voted_on(group: str, value: str) -> str:
            with pytest.raises(PermitPendingError) as pending:
                permits.permit(f"caller-{group}", "pay", {}, wait=False)
            cluster.settle()
            proposal = client.get_proposal(pending.value.proposal_id)
            for phone in groups[group]:
                client.submit_statement(encode(phone.approval(proposal.digest, value)))
            return proposal.id

        def is_approved(proposal_id: str) -> bool:
            until(lambda: client.get_proposal(proposal_id).decided)
            return client.get_proposal(proposal_id).approved

        for phone in (*groups["day"], *groups["night"]):
            cluster.approve(client.propose("governance", phone.approver, phone.enrollment))
        cluster.approve_command("rules", "propose", str(voting_rules))
        cluster.settle()
        stack.callback(reload, cluster, "--policy", "manual")  # Other policies would keep the group.

        rules(cluster).write_text(DENY_SECRET)
        reload(cluster, "--approvers", "day:2:1")
        assert is_approved(call_voted_on("day", "approve"))
        waiting = call_voted_on("night", "approve")
        cluster.settle()
        assert not client.get_proposal(waiting).decided

        reload(cluster, "--approvers", "night:2:1")
        assert is_approved(waiting)
        with pytest.raises(PermitDeniedError, match="no secrets"):
            permits.permit("caller-day", "get_secret", {})


def test_reload_of_data_file_forgets_denials_of_old_policy(
    cluster: Cluster, permits: PermitClient, tmp_path: Path
) -> None:
    denied = install_deny_list(cluster, "pay")
    with pytest.raises(PermitDeniedError):
        permits.permit("retrier", "pay", {})
    denied.write_text("")
    marker = tmp_path / "go"
    with ThreadPoolExecutor() as threads:
        late = threads.submit(permits.permit, "retrier", "pay", {"marker": str(marker)}, wait=False)
        until(lambda: all((tmp_path / node).exists() for node in cluster.ids))
        before = max(info.loaded_ms for info in policies(cluster))
        reloading = threads.submit(cluster.acp, "policy", "reload", "--json")
        until(lambda: all(info.loaded_ms > before for info in policies(cluster)))
        marker.touch()
        with pytest.raises(PermitDeniedError):  # The old policy answers after the switch.
            late.result()
    permits.permit("retrier", "pay", {})
    permits.permit("retrier", "pay", {"marker": str(marker)})
    assert {row["result"] for row in reloading.result().json} == {"reloaded"}


def test_reload_of_broken_module_warns_against_restart(cluster: Cluster) -> None:
    module = install_deny_list(cluster, "pay").with_name("deny_list.py")
    with edited(module, "def check", "def def check"):
        result = cluster.acp("policy", "reload")
        assert result.code == ExitCode.OPERATOR
        assert RESTART_WARNING in result.err
        assert RESTART_WARNING in doctor(cluster)
    until(lambda: not any(info.load_error for info in policies(cluster)))


def test_custom_check_after_crash_runs_active_modules_and_reports_errors(
    cluster: Cluster, permits: PermitClient
) -> None:
    install_module(cluster, 100)
    cluster.directory.with_name("reload_limits.py").write_text("LIMIT = 900\n")
    until(lambda: all(info.changed_files == ("reload_limits.py",) for info in policies(cluster)))
    with pytest.raises(PermitUnavailableError):
        permits.permit("crasher", "crash", {}, wait=False)
    with pytest.raises(PermitDeniedError):
        permits.permit("payer", "pay", {"amount": 500})

    with pytest.raises(PermitUnavailableError, match="raised KeyError"):
        permits.permit("reader", "read_file", {"path": "private-value"}, wait=False)
    report = doctor(cluster)
    assert re.search(r"most recently: the own check raised KeyError at reload_policy\.py:\d+", report)
    assert "private-value" not in report

    reload(cluster)
    permits.permit("payer", "pay", {"amount": 500})
    assert not any(info.recent_errors for info in policies(cluster))


def test_reload_during_evaluation_lets_old_policy_answer(
    cluster: Cluster, permits: PermitClient, tmp_path: Path
) -> None:
    install_module(cluster, 100)
    marker = tmp_path / "go"
    with ThreadPoolExecutor() as threads, cluster.client() as client:
        slow = threads.submit(permits.permit, "waiter", "slow", {"marker": str(marker)}, wait=False)
        until(lambda: all((tmp_path / node).exists() for node in cluster.ids))
        before = max(info.loaded_ms for info in policies(cluster))
        reloads = [
            threads.submit(client.call, ReloadPolicyRequest(), node=node, timeout_seconds=WAIT_SECONDS)
            for node in cluster.ids[:2]
        ]
        until(lambda: all(info.loaded_ms > before for info in policies(cluster)[:2]))
        assert not any(reloading.done() for reloading in reloads)
        marker.touch()
        slow.result()
        assert all(reloading.result() for reloading in reloads)


def test_reload_under_load_with_change_to_and_from_a_custom_check_allows_every_call(
    cluster: Cluster, permits: PermitClient
) -> None:
    is_done = Event()

    def call_until_done(agent: str) -> int:
        calls = 0
        while not is_done.wait(0.02):
            calls += 1
            messages = [{"role": "user", "content": f"Pay invoice {calls}."}]
            permits.permit(agent, "pay", {"amount": 1}, messages=messages, wait=False)
        return calls

    with ThreadPoolExecutor() as threads:
        callers = [threads.submit(call_until_done, f"busy-{number}") for number in range(3)]
        try:
            install_module(cluster, 100)
            reload(cluster, "--policy", str(rules(cluster)))
        finally:
            is_done.set()
        assert all(caller.result() for caller in callers)


def test_reload_evaluates_proposals_that_were_left_undecided(cluster: Cluster) -> None:
    reload(cluster, "--policy", "manual", "--node", "node-4")
    assert "one fault sends every call to approvers" in doctor(cluster)
    reload(cluster, "--policy", "manual")
    with cluster.client() as client:
        proposal = client.propose("quarantine", "undecided", {}, node="node-1", timeout_seconds=WAIT_SECONDS)
        client.vote(proposal.id, "reject", "by hand", node="node-1", timeout_seconds=WAIT_SECONDS)
        reload(cluster, "--policy", str(rules(cluster)))
        until(lambda: client.get_proposal(proposal.id).decided)
        votes = [client.get_proposal(proposal.id).vote_of(node) for node in cluster.ids[:2]]
    assert [vote and vote.value.value for vote in votes] == ["reject", "approve"]
