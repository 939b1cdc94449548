"""The `acp proposal receipt` command, which records the outcome of a manually executed action."""

from __future__ import annotations

from typing import Annotated, Literal

from replication._util.times import host_time_ms
from replication.cli.common import views
from replication.cli.common.completion import ProposalArgument
from replication.cli.common.connection import ConnectionOptions
from replication.cli.common.options import RequestIdOption, YesOption
from replication.cli.common.output import CommandResult, confirm, pairs
from replication.cli.decisions.service_execute import executor_name
from replication.errors import CallerError
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.schema.commands import Receipt
from replication.protocol.schema.free_text import mask_reason
from replication.protocol.schema.signatures import Signed


def receipt(
    options: ConnectionOptions,
    proposal_id: ProposalArgument,
    outcome: Annotated[Literal["succeeded", "failed", "partial", "superseded"], "Outcome of the action."],
    detail: Annotated[str, "Description of what was done and by whom, up to 1024 characters.", "TEXT"],
    request_id: RequestIdOption = None,
    yes: YesOption = False,
) -> CommandResult:
    """Record the outcome of an approved action that was executed manually.

    The command does not execute the action. It adds a permanent receipt to the audit log. After the outcome
    succeeded or superseded, no executor tries the action again. A termination cannot be superseded: release the agent
    instead.

    If the cluster has executors, an executor must sign the receipt, so pass the executor's directory as --node-dir.
    Otherwise, the node that receives the request signs the receipt on your behalf.

    Examples:
        acp proposal receipt ID --outcome succeeded --detail "Pod deleted by Alice"
    """
    with options.open(signs=True) as client:
        membership = client.voters()
        proven = None  # The verified decision if an executor signs the receipt here, or None if a node signs it.
        if options.node_dir is not None:  # sign only for the decision that the verified certificate proves
            name = executor_name(client.config)
            key = SigningKey.load(options.node_dir / "signing.pem")
            proven = client.certificate(proposal_id).report
        elif membership.executors:
            names = ", ".join(executor.id for executor in membership.executors)
            raise CallerError(
                f"This cluster accepts receipts only from its executors ({names}). On an executor's host, "
                f"run: acp proposal receipt {proposal_id} --node-dir DIR ..."
            )
        if not yes:
            subject = proven or client.get_proposal(proposal_id)
            signer = name if proven else options.node or "the receiving node"
            fields = {"proposal": proposal_id, "action": subject.action, "target": subject.target, "outcome": outcome}
            question = "This command does not execute the action. Permanently record the outcome in the audit log?"
            confirm(question, pairs({**fields, "reported by": signer}))
        if proven is None:
            proposal = client.record_execution(proposal_id, outcome, detail, request_id=request_id)
        else:
            # A receipt dated before the decision is invalid, and this host's clock may be behind.
            executed_ms = max(host_time_ms(), proven.time_ms)
            unsigned = Receipt(
                proven.cluster, membership.epoch, proven.digest, outcome, mask_reason(detail), executed_ms
            )
            proposal = client.report_execution(Signed.by(name, key, unsigned))
        return CommandResult(proposal, *views.render_proposal(proposal, views.read_deciders(client, membership)))
