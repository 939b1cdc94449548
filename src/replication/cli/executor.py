"""`acp executor`: carries decisions out, and puts on record that it was done."""

from __future__ import annotations

import datetime as dt
import re
import shlex
import time
from pathlib import Path
from typing import Annotated, Literal

import typer

from replication._util.logs import configure_logging
from replication.cli import views
from replication.cli.options import (
    Connection,
    EpochOption,
    ProposalArgument,
    RequestIdOption,
    YesOption,
)
from replication.cli.output import Answer, confirm, note, pairs
from replication.cli.signals import until_stopped
from replication.client import AsyncClient, ClientConfig
from replication.consensus.holds import SELF_EXECUTING
from replication.crypto.keys import SigningKey
from replication.crypto.pki import check_certificate
from replication.crypto.roles import Role
from replication.errors import CallerError, OperatorError
from replication.executor.actions import run_command, send_webhook
from replication.executor.executor import Act, Executor
from replication.executor.journal import ActionLog
from replication.gate.sync import StatusListSync
from replication.schema.genesis import load_genesis
from replication.schema.records import Receipt, Signed


def run(
    node_dir: Annotated[Path, "The executor's own directory, as `acp init --executor` makes it."],
    command: Annotated[
        str | None,
        typer.Option("--run", help="Run this command for each decision; it gets the order as JSON on stdin."),
    ] = None,
    webhook: Annotated[str | None, typer.Option(help="POST each decision to this address.", metavar="URL")] = None,
    action: Annotated[list[str] | None, "Act on these actions only; may be repeated."] = None,
    epoch: EpochOption = "",
    retry: Annotated[
        list[str] | None, typer.Option(help="Try this proposal again that was given up; may be repeated.", metavar="ID")
    ] = None,
    limit: Annotated[float, typer.Option("--limit", help="Seconds an action may take.", min=0.1)] = 60.0,
    endpoint: Annotated[list[str] | None, "[ID=]HOST:PORT of a node. Default: those of the genesis."] = None,
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="Say more.")] = False,
) -> None:
    """Carry out approved decisions until told to stop (SIGTERM, Ctrl-C), and report each with a signed receipt.

    Nothing is done before the decision's certificate has verified. An action may be asked for twice, with the same
    idempotency key. What has failed four times is left to an approver, also after a restart; --retry gives it four
    attempts more. Quarantine, restrict and release need no executor: gates carry them out.
    """
    if (command is None) == (webhook is None):
        raise CallerError("Say how to act: either --run COMMAND or --webhook URL.")
    if needless := SELF_EXECUTING.intersection(action or ()):
        raise CallerError(
            f"{min(needless)} is carried out by being decided, and no executor is asked. For more than a gate does, "
            "name an action of your own in the rules."
        )
    for wanted in retry or ():
        if not re.fullmatch(r"prop-[0-9]{4,}", wanted):
            raise CallerError(f"--retry {wanted!r:.80} is no proposal. Give an id such as prop-0001.")
    handle = Connection(node_dir=node_dir, endpoint=endpoint).handle()
    configure_logging("debug" if verbose else "info", executor_name(handle))
    follower = StatusListSync(load_genesis(node_dir / "genesis.json"), node_dir / "list", epoch)
    actions = action or []
    act = send_webhook(webhook or "", limit) if command is None else run_command(shlex.split(command), limit)
    with ActionLog(node_dir / "actions.log") as log:
        try:
            until_stopped(_work(node_dir, handle, log, act, actions, follower, retry or []))
        except KeyboardInterrupt:
            note("Stopped. An action that was under way is done again at the next start.")


async def _work(
    node_dir: Path,
    handle: ClientConfig,
    log: ActionLog,
    act: Act,
    actions: list[str],
    follower: StatusListSync,
    retry: list[str],
) -> None:
    name = executor_name(handle)
    key = SigningKey.load(node_dir / "signing.pem")
    async with AsyncClient(handle) as client:
        for proposal_id in retry:
            await client.get_proposal(proposal_id)  # or it would wait for ever for one that is not there
        executor = Executor(client, name, key, log, act, follower, actions=actions, retry=retry)
        note(f"{name} acts on {', '.join(actions) or 'all that is due'}.")
        await executor.run()


def executor_name(handle: ClientConfig) -> str:
    """The executor's id, which its certificate states."""
    now = dt.datetime.now(dt.UTC)
    return check_certificate(handle.certificate, handle.authority, now, roles={Role.EXECUTOR}).name


def record(
    options: Connection,
    proposal_id: ProposalArgument,
    outcome: Annotated[Literal["succeeded", "failed", "partial"], "How it ended."],
    detail: Annotated[str, "What was done and by whom, in at most 1024 characters."],
    request_id: RequestIdOption = None,
    yes: YesOption = False,
) -> Answer:
    """Put on record how an approved action ended, after it was done by hand. This does not do it.

    Where the cluster has executors, only what one of them signs counts: give its directory with --node-dir. Elsewhere the node
    asked signs that it was told so. Either stays in the record for ever.
    """
    with options.open() as client:
        membership = client.voters()
        proven = None
        if options.node_dir is not None:  # what is signed here is about the decision that its certificate proves
            name = executor_name(client.handle)
            key = SigningKey.load(options.node_dir / "signing.pem")
            proven = client.certificate(proposal_id).report
            if proven is None:
                raise OperatorError(
                    f"{options.node_dir} has no genesis.json, so nothing can be verified. Put it there."
                )
        elif membership.executors:
            names = ", ".join(one.id for one in membership.executors)
            raise CallerError(
                f"This cluster has executors ({names}), and only what they sign counts as carried out. Record it on "
                f"the host of one: acp executor record {proposal_id} --node-dir DIR ..."
            )
        if not yes:
            about = proven or client.get_proposal(proposal_id)
            who = name if proven else options.node or "the node asked"
            facts = {"proposal": proposal_id, "action": about.action, "target": about.target, "outcome": outcome}
            question = "This does nothing to the target. Put it on record, for ever, that this was done?"
            confirm(question, pairs({**facts, "said by": who}))
        if proven is None:
            proposal = client.record_execution(proposal_id, outcome, detail, request_id=request_id)
        else:
            # What was done before it was decided does not count, and clocks differ.
            executed_ms = max(time.time_ns() // 1_000_000, proven.time_ms)
            receipt = Receipt(proven.cluster, membership.epoch, proven.digest, outcome, detail, executed_ms)
            proposal = client.report_execution(Signed.by(name, key, receipt))
    return Answer(proposal, *views.whole(proposal, membership))
