"""The `acp` commands. Each runs as a new process, so its time includes the imports."""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Callable
from functools import partial

from tests.benchmarks.interfaces.sites import Interface, Operation, Site
from tests.support.real_cluster import until

from replication.cli.common.main import COMMANDS, ExitCode

OFFERED = [name for group in COMMANDS.values() for name, (function, _) in group.items() if function]

WHOLE = (
    "proposal list",
    "proposal list --open",
    "proposal list --unconfirmed",
    "proposal list --search refund",
    "proposal list --agent {past.target}",  # The command filters the whole list.
    "grants",
    "audit verify",
    "audit export -o {file}",
    "audit stream",
    "audit report",
    "audit report --format csv",
    "audit report --from {export} --json",
    "verify {export}",
    "policy test {policy} --from-cluster --last {size}",
    "policy test {policy} --from-cluster",  # It replays 100 proposals, but lists and counts all.
    "node backup {file} --node-dir {node} --data-only",
)
SINGLE = (
    "status",
    "doctor",
    "show {past.id}",
    "proposal certificate {past.id}",
    "verify {certificate}",
    "agents",
    "agents {past.target}",
    "gate {name}",
    "supervise --agent {name} -- true",
    "permits",
    "audit log --limit 20",
    "policy limits",
    "node health --node-dir {node}",
    "admin voters list",
    "admin approvers list",
    "admin rules show",
    "propose quarantine {name} --evidence '{{\"score\": 0.9}}' --wait",
    "vote {open} approve --node node-1 --yes",
    "approve {call} --node node-1 --yes",
    "deny {call} --node node-1 --yes",
    "proposal close {open}",
    "proposal receipt {approved} --outcome succeeded --detail done --yes",
    "grants --revoke {granted} --node node-1",
    "policy reload --policy {policy}",
    "admin voters reweight node-2 2",
)

_REASONS = {
    "it starts or stops processes; bench_commands times the start": "dev, up, down, node run",
    "it serves until it is stopped; its pages, routes or calls have their own rows": (
        "console, sidecar, service intake, mcp proxy"
    ),
    "it serves until it is stopped; see bench_executors and bench_notifier": "service execute, service notify",
    "it reads recorded conversations, and no cluster": "eval, policy draft",
    "it works on keys, certificates or settings, and reads no history": (
        "init, join, sidecar token, node pin, node unpin, service issue, admin approvers key, admin approvers invite, "
        "admin issuer create, admin issuer token, admin issuer readmit, admin issuer list, admin issuer remove, "
        "admin issuer rotate, admin certs renew, admin certs rotate, admin certs trust, admin certs revoke"
    ),
    "it submits one change, as admin voters reweight does": (
        "admin voters remove, admin voters replace, admin approvers enroll, admin approvers remove, "
        "admin approvers add-device, admin approvers remove-device, admin repair-clock, admin rules propose"
    ),
    "it needs a node or a cluster that is lost": "node restore, admin recover",
}


def prepare(line: str, site: Site) -> Callable[[], object]:
    site.client.summary()  # The first use starts the cluster.
    words = shlex.split(site.fill_in(line))
    # The history has approved actions without a receipt, which `doctor` reports.
    return partial(site.acp, *words, codes=(0, ExitCode.CONFLICT) if line == "doctor" else (0,))


def operation(line: str) -> Operation:
    covers = max((name for name in OFFERED if f"{line} ".startswith(f"{name} ")), key=len)
    return Operation(f"acp {covers}", f"acp {line}", partial(prepare, line), line in WHOLE)


def publish(site: Site) -> Callable[[], object]:
    def until_published() -> None:
        with subprocess.Popen(arguments, stderr=subprocess.DEVNULL, **options) as process:
            try:
                until(lambda: process.poll() is not None or (directory / "head.json").exists())
                assert process.poll() is None
            finally:
                process.kill()

    directory = site.file
    arguments, options = site.command("service", "publish", directory)
    return until_published


INTERFACE = Interface(
    [f"acp {name}" for name in OFFERED],
    [
        Operation("acp service publish", "acp service publish (first copy)", publish, True),
        *map(operation, WHOLE + SINGLE),
    ],
    {f"acp {name}": reason for reason, names in _REASONS.items() for name in names.split(", ")},
)
