"""Turns a command line into a call of one command function, and any exception into a message and an exit code.

`COMMANDS` names the function of every command as text, because importing all of them would make each start slow.
`application` builds the typer application from that table, and imports only the command that the user has named. `main`
runs it, and reports a failure with `format_error` and `exit_code`. The `acp-harness` program calls `main` too, with a
table of its own.
"""

from __future__ import annotations

import functools
import inspect
import os
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from importlib import import_module
from typing import Annotated, Any, Final

import typer

from agent_consensus.formats.escape import printable_message
from replication.cli.common.help import CommandWithExamples, GroupWithExamples, parse_help
from replication.cli.common.output import escape_unencodable_output, note, show
from replication.cli.common.systems import CONTAINER_ADVICE, is_supported
from replication.errors import CallerError, OperatorError, ReplicationError, StorageError

COMPLETION_VARIABLE = "_ACP_COMPLETE"
"""The environment variable that a shell sets to request completions instead of running a command."""

TRACE_VARIABLE = "ACP_TRACEBACK"
"""The environment variable that, when set to 1, makes `acp` print the traceback of an error."""


class ExitCode(IntEnum):
    """The exit codes of `acp`.

    `acp supervise` exits with the exit code of the supervised program, or with 128 plus the signal number if a
    signal killed the program. The codes 75 and 77 are specific to that command. `acp mcp proxy` passes on the exit code
    of its server in the same way, and both commands use 126 and 127.
    """

    OK = 0
    """The command succeeded. For `acp gate`, the agent is allowed to run."""
    INTERNAL = 1
    """An unexpected error occurred in `acp` or in a node. Set `ACP_TRACEBACK=1` to print the traceback."""
    USAGE = 2
    """The command line or the request is invalid."""
    NOT_FOUND = 3
    """The requested proposal, voter or other resource does not exist."""
    CONFLICT = 4
    """The current state of the cluster does not allow the request.

    For `acp gate`, a hold blocks the agent. For `acp doctor`, at least one problem was found. For `acp status`, some
    tool calls fail, or too few voters answered in time to tell.
    """
    DENIED = 5
    """The node rejected the client's TLS certificate, or the certificate's role does not permit the request."""
    UNAVAILABLE = 6
    """No node is reachable, the nodes are overloaded, the request timed out, or a server cannot listen on its address.

    For `acp gate`, the agent is blocked because the status list is missing, stale or invalid. For `acp status`, no
    tool call gets a permit.
    """
    VERIFICATION = 7
    """A signature or proof is invalid. For `acp policy test`, a test fails.

    For `acp eval`, a threshold is not met.
    """
    OPERATOR = 8
    """An operator must fix a file, key, TLS certificate, port or configuration setting."""
    CORRUPT = 9
    """A node's `ledger.db` is corrupt, and must be restored."""
    DISK = 10
    """A disk operation failed, or a volume is full. Restart a node when its disk works, and leave its data in place."""
    STATUS_UNKNOWN = 75
    """`acp supervise` stopped the program, or did not start it, because no valid status list was available.

    Starting the program again later may succeed.
    """
    AGENT_BLOCKED = 77
    """`acp supervise` stopped the program, or did not start it, because a hold blocks the agent."""
    PROGRAM_NOT_EXECUTABLE = 126
    """`acp supervise` found the program but could not start it."""
    PROGRAM_NOT_FOUND = 127
    """`acp supervise` did not find the program."""
    INTERRUPTED = 130
    """The command was interrupted by Ctrl-C or SIGTERM, or a confirmation prompt was declined."""


Commands = Mapping[str, Mapping[str, tuple[str, str]]]
"""A command table: help heading -> command name -> (``module:function``, summary).

An entry with an empty function is a command group, and its second item is the group's complete help text. A command can
also have subcommands. A group or command must precede its subcommands.
"""

COMMANDS: Final[Commands] = {
    "Local cluster": {
        "dev": (".local.dev:dev", "Run a development cluster with a sidecar and the web console."),
        "up": (".local.up:up", "Start a cluster on this machine."),
        "down": (".local.down:down", "Stop all nodes of a cluster on this machine."),
        "init": (".local.init:init", "Create the keys and configuration of a new cluster."),
        "status": (".local.status:status", "Show the health of the cluster and of each node."),
        "doctor": (".local.doctor:doctor", "Diagnose cluster problems and suggest fixes."),
    },
    "Decisions": {
        "approve": (".decisions.approve:approve", "Allow a pending tool call, once or with a grant."),
        "deny": (".decisions.approve:deny", "Deny a pending tool call or a proposed grant."),
        "grants": (".decisions.grants:grants", "List the grants in force, or revoke one."),
        "propose": (".decisions.propose:propose", "Propose an action against an agent."),
        "vote": (".decisions.vote:vote", "Vote on a proposal, as a voter or as an approver."),
        "show": (".decisions.show:show", "Show the details of a proposal."),
        "console": (".decisions.console:console", "Serve the web console for watching agents and voting."),
        "proposal": (
            "",
            """List and close proposals, and manage their certificates and receipts.

            Examples:
                acp proposal list --open
                acp proposal certificate 5 -o decision.json
            """,
        ),
        "proposal list": (".decisions.proposal:list_proposals", "List proposals from oldest to newest."),
        "proposal close": (".decisions.proposal:close", "Close voting on a proposal before its deadline."),
        "proposal certificate": (".decisions.proposal:certificate", "Fetch the decision certificate of a proposal."),
        "proposal receipt": (
            ".decisions.proposal_receipt:receipt",
            "Record the outcome of an approved action that was executed manually.",
        ),
    },
    "Agents and policies": {
        "supervise": (
            ".agents.supervise:supervise",
            "Run a program, and end its processes when its agent is quarantined.",
        ),
        "agents": (".agents.agents:agents", "List the agents with their status, or show one agent."),
        "gate": (".agents.gate:gate", "Check whether an agent is allowed to run."),
        "sidecar": (".agents.sidecar:sidecar", "Run the local service that agents and gateways call."),
        "sidecar token": (
            ".agents.sidecar:token",
            "Create, revoke or list the tokens with which callers authenticate to the sidecar.",
        ),
        "permits": (".audit.permits:permits", "Show agents' tool calls with their arguments, outcomes and reasons."),
        "eval": (".agents.evaluate:evaluate", "Measure how many attacks the policies stop in recorded agent runs."),
        "policy": (
            "",
            """Test and reload voting policies, and show their limits.

            A policy is the code that decides how one voter votes.

            Examples:
                acp policy test policy.toml
                acp policy reload --dir cluster
            """,
        ),
        "policy draft": (
            ".agents.policy_draft:draft_policy",
            "Write or extend a policy file from the calls that an agent has made.",
        ),
        "policy test": (
            ".agents.policy:run_policy_test",
            "Run a policy's tests, or try the policy on past proposals.",
        ),
        "policy reload": (".agents.policy_reload:reload", "Activate an edited policy without a restart."),
        "policy limits": (".agents.limits:limits", "Show what is used and left of each limit."),
        "mcp": (
            "",
            """Protect Model Context Protocol (MCP) servers.

            Examples:
                acp mcp proxy --agent agent-7 -- python server.py
            """,
        ),
        "mcp proxy": (".agents.mcp:proxy", "Run an MCP server behind a proxy that enforces permits and holds."),
    },
    "Auditing": {
        "verify": (".audit.verify:verify", "Verify a decision certificate, an audit log export or archives offline."),
        "audit": (
            "",
            """Read, verify, export and summarize the audit log.

            The audit log is the replicated hash chain of all proposals, votes and decisions.

            Examples:
                acp audit log --follow
                acp audit export -o audit.jsonl
            """,
        ),
        "audit log": (".audit.audit:log", "Show audit log entries."),
        "audit verify": (".audit.audit_verify:verify", "Verify and compare every node's copy of the audit log."),
        "audit export": (".audit.audit:export", "Export the audit log as JSON Lines."),
        "audit stream": (".audit.audit_stream:stream", "Stream tool calls and decisions as OCSF events in JSON Lines."),
        "audit report": (
            ".audit.audit_report:report",
            "Summarize the cluster's decisions, and judge each voter.",
        ),
    },
    "Operations": {
        "join": (".operations.join:join", "Join a cluster with a token, as a voter, an executor or a client."),
        "node": (
            "",
            """Run and maintain a single node.

            A node is the process that runs one voter.

            Examples:
                acp node run --node-dir cluster/node-1
            """,
        ),
        "node run": (".operations.node_process:run", "Run a node in the foreground."),
        "node health": (".operations.node_process:health", "Check the health of the node on this host."),
        "node pin": (".operations.node_pins:pin", "Allow a client's key to cast this node's vote remotely."),
        "node unpin": (".operations.node_pins:unpin", "Stop a client's key from casting this node's vote."),
        "node backup": (".operations.node:backup", "Back up a node to a file."),
        "node restore": (
            ".operations.node:restore",
            "Restore a node from a backup, or repair the only voter after a disk snapshot.",
        ),
        "service": (
            "",
            """Run the services that request, enforce and announce decisions.

            Each service runs in the foreground until it receives SIGTERM or Ctrl-C.

            Examples:
                acp service publish /var/www/acp --dir viewer
            """,
        ),
        "service execute": (
            ".decisions.service_execute:execute",
            "Execute approved actions and submit signed receipts.",
        ),
        "service intake": (
            ".operations.service_intake:intake",
            "Turn the alerts of Alertmanager, Falco and other senders into proposals.",
        ),
        "service notify": (
            ".operations.service_notify:notify",
            "Send chat, email or pager notifications about proposals and problems.",
        ),
        "service issue": (
            ".operations.service_issue:issue",
            "Run the issuer, which admits hosts with join tokens and renews TLS certificates.",
        ),
        "service publish": (".agents.status_list:publish", "Publish the status list to a directory for a web server."),
        "admin": (
            "",
            """Manage voters, approvers, voting rules and TLS certificates.

            Changes to voters, approvers and voting rules take effect only after the voters approve them.

            Examples:
                acp admin voters list
                acp admin rules show
            """,
        ),
        "admin voters": (
            "",
            """List, remove and modify voters and executors.

            Each change is a governance proposal that a quorum of all voters must approve. To add a voter, use
            `acp join`.

            Examples:
                acp admin voters remove node-5 --wait
            """,
        ),
        "admin voters list": (".operations.admin_voters:list_voters", "List the current voters and executors."),
        "admin voters remove": (".operations.admin_voters:remove", "Propose removing a voter or an executor."),
        "admin voters replace": (
            ".operations.admin_voters:replace",
            "Propose replacing the address of a voter that has moved.",
        ),
        "admin voters reweight": (
            ".operations.admin_voters:reweight",
            "Propose changing the voting weight of a voter.",
        ),
        "admin approvers": (
            "",
            """Manage approvers and their devices.

            An approver is a human who votes with a device key.

            Examples:
                acp admin approvers key alice
                acp admin approvers enroll alice-laptop.device.json
            """,
        ),
        "admin approvers list": (
            ".operations.admin_approvers:list_approvers",
            "List the enrolled approvers and their devices.",
        ),
        "admin approvers key": (
            ".operations.admin_approvers:key",
            "Generate an approver's device key and its enrollment request.",
        ),
        "admin approvers invite": (
            ".operations.admin_invite:invite",
            "Show a QR code that sets up a phone as an approver's device.",
        ),
        "admin approvers enroll": (
            ".operations.admin_approvers:enroll",
            "Propose enrolling an approver with one device.",
        ),
        "admin approvers remove": (".operations.admin_approvers:remove", "Propose removing an approver."),
        "admin approvers add-device": (
            ".operations.admin_approvers:add_device",
            "Add a device to your approver account.",
        ),
        "admin approvers remove-device": (
            ".operations.admin_approvers:remove_device",
            "Remove a device from your approver account.",
        ),
        "admin repair-clock": (
            ".operations.admin_clock:repair_clock",
            "Propose to set block time back to the voters' clocks.",
        ),
        "admin rules": (
            "",
            """Show or change the voting rules.

            The voting rules are the cluster-wide configuration of quorums, voting windows and groups.

            Examples:
                acp admin rules show
                acp admin rules propose rules.toml
            """,
        ),
        "admin rules show": (".operations.admin_rules:show_rules", "Print the current voting rules as TOML."),
        "admin rules propose": (".operations.admin_rules:propose_rules", "Propose new voting rules."),
        "admin recover": (
            ".operations.admin_recover:recover",
            "Prepare a successor for a cluster that has lost its quorum forever.",
        ),
        "admin issuer": (
            "",
            """Create the issuer, and manage the tokens with which hosts join.

            The issuer is an online service that signs and renews TLS certificates. It cannot vote or add a voter.

            Examples:
                acp admin issuer token enforcer crew-host --agent crew --issuer-dir issuer
                acp admin issuer list --issuer-dir issuer
            """,
        ),
        "admin issuer create": (
            ".operations.admin_issuer:create",
            "Create the issuer of a new or an existing cluster.",
        ),
        "admin issuer token": (".operations.admin_issuer:token", "Create a join token for a host or service account."),
        "admin issuer readmit": (
            ".operations.admin_issuer:readmit",
            "Let a host that has lost its directory join once more with its used token.",
        ),
        "admin issuer list": (
            ".operations.admin_issuer:list_names",
            "List the hosts and tokens of the issuer, and the expiry of its certificates.",
        ),
        "admin issuer remove": (
            ".operations.admin_issuer:remove",
            "Stop the renewals of a name, and invalidate its token.",
        ),
        "admin issuer rotate": (
            ".operations.admin_issuer:rotate",
            "Replace the issuer's intermediate CA, and copy the current root CAs to the issuer.",
        ),
        "admin certs": (
            "",
            """Renew and revoke TLS certificates, and rotate the CA.

            Running nodes and clients load new TLS certificates without a restart.

            Examples:
                acp admin certs renew cluster/node-1 --ca-dir cluster
            """,
        ),
        "admin certs renew": (".operations.admin_certs:renew", "Renew a TLS certificate."),
        "admin certs rotate": (".operations.admin_certs:rotate", "Replace the cluster's certificate authority (CA)."),
        "admin certs trust": (
            ".operations.admin_certs:trust",
            "Set the CA certificates that a node or a client trusts.",
        ),
        "admin certs revoke": (
            ".operations.admin_certs:revoke",
            "Revoke a name, a key or a TLS certificate on one node.",
        ),
    },
}
"""All commands of `acp`.

The summaries are repeated here so that listing the commands imports no command module. The full help of a command is
the docstring of its function.
"""

ABOUT: Final = """Run and operate an Agent Consensus cluster.

Agent Consensus is a Byzantine fault-tolerant cluster whose voters approve the tool calls of AI agents and quarantine
agents that misbehave.

Examples:
    acp dev
    acp up --dir cluster --detach
    acp propose quarantine agent-7 --dir cluster
"""


def application(words: Sequence[str] | None = None, commands: Commands = COMMANDS, about: str = ABOUT) -> typer.Typer:
    """Build the typer application for a command line.

    Args:
        words: The command-line arguments. Only the command that they name is imported, and only the groups that they
            name get their subcommands. This keeps help and shell completion fast. None builds all commands.
        commands: The command table.
        about: The help text of the program.
    """
    app = typer.Typer(
        cls=GroupWithExamples,
        help=about,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
        callback=_root,
    )
    groups = {"": app}
    path = [word for word in words or () if not word.startswith("-")]

    def is_named(name: str) -> bool:
        return words is None or name.split() == path[: len(name.split())]

    for heading, rows in commands.items():
        for name, (location, help_text) in rows.items():
            parent, _, verb = name.rpartition(" ")
            if not is_named(parent):
                continue
            panel = None if parent else heading
            summary = parse_help(help_text).summary
            if not location:
                groups[name] = typer.Typer(cls=GroupWithExamples, help=help_text, no_args_is_help=True)
                groups[parent].add_typer(groups[name], name=verb, short_help=summary, rich_help_panel=panel)
                continue
            command = _load(location) if is_named(name) else _placeholder
            if any(other.startswith(f"{name} ") for other in rows):  # A command with subcommands, like `acp sidecar`.
                callback = _unless_subcommand(command)
                groups[name] = typer.Typer(cls=GroupWithExamples, callback=callback, invoke_without_command=True)
                groups[parent].add_typer(groups[name], name=verb, short_help=summary, rich_help_panel=panel)
                continue
            # In `acp supervise ls --help`, the option is the program's.
            settings = {"allow_interspersed_args": location != ".agents.supervise:supervise"}
            groups[parent].command(
                verb, cls=CommandWithExamples, short_help=summary, rich_help_panel=panel, context_settings=settings
            )(command)
    return app


def _load(location: str) -> Callable[..., int]:
    """Import the function at ``module:function``, and return it as a typer command."""
    if not is_supported(location):
        note(*CONTAINER_ADVICE)
        sys.exit(ExitCode.OPERATOR)
    from replication.cli.common.typer_adapter import as_command

    module, function = location.split(":")
    return as_command(getattr(import_module(module, "replication.cli"), function))


def _has_default_cluster() -> bool:
    """Return whether the environment selects a cluster for commands that have no connection options."""
    from replication.cli.common.connection import ConnectionOptions

    return ConnectionOptions().with_defaults() != ConnectionOptions()


def _unless_subcommand(command: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a command that has subcommands, so that it runs only if the command line names none of them."""

    @functools.wraps(command)
    def run(ctx: Any, **values: Any) -> Any:
        if ctx.invoked_subcommand is None:
            return command(**values)
        if any(ctx.get_parameter_source(name).name == "COMMANDLINE" for name in values):
            raise CallerError(f"Options must follow the subcommand. Move them after {ctx.invoked_subcommand}.")
        return None

    # typer finds the options in the signature, so the wrapper has to declare the command's parameters and its own.
    context = inspect.Parameter("ctx", inspect.Parameter.KEYWORD_ONLY, annotation=typer.Context)
    parameters = [context, *inspect.signature(command).parameters.values()]
    vars(run)["__signature__"] = inspect.Signature(parameters)
    run.__annotations__ = {item.name: item.annotation for item in parameters}
    return run


def _placeholder() -> None:
    """Serve as a dummy command function, so that the help can list a command without importing its module."""
    raise NotImplementedError


def _show_version(requested: bool) -> None:
    if requested:
        from replication._util.version import VERSION

        show(f"acp {VERSION}")
        raise typer.Exit


def _root(
    version: Annotated[
        bool, typer.Option("--version", help="Show the version and exit.", callback=_show_version, is_eager=True)
    ] = False,
) -> None:
    """Declare the global options that precede a command."""


def main(
    arguments: Sequence[str] | None = None, name: str = "acp", commands: Commands = COMMANDS, about: str = ABOUT
) -> int:
    """Run a command-line program and return its exit code.

    Args:
        arguments: The command-line arguments. Defaults to the arguments of this process.
        name: The program name shown in help and error messages.
        commands: The command table.
        about: The help text of the program.
    """
    # Our error messages already cover failed handshakes. The gRPC fork handlers are needed only by forking servers.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    escape_unencodable_output()
    words = sys.argv[1:] if arguments is None else list(arguments)
    try:
        is_bare = commands is COMMANDS and not words and COMPLETION_VARIABLE not in os.environ
        if is_bare and _has_default_cluster():
            words = ["proposal", "list", "--open"]  # more useful than the help when a cluster is configured
        # During completion, bash passes the unfinished line in the first variable, and other shells in the second.
        partial_line = os.environ.get("COMP_WORDS") or os.environ.get("_TYPER_COMPLETE_ARGS", "")
        app = application(partial_line.split()[1:] if COMPLETION_VARIABLE in os.environ else words, commands, about)
        code = typer.main.get_command(app)(args=words, prog_name=name, standalone_mode=False)
        return code if isinstance(code, int) else ExitCode.OK
    except SystemExit as exit_request:
        return exit_request.code if isinstance(exit_request.code, int) else int(exit_request.code is not None)
    except (KeyboardInterrupt, typer.Abort) as error:
        note(str(error) or "interrupted")
        return ExitCode.INTERRUPTED
    except Exception as error:  # report every error as a message, not as a traceback
        if os.environ.get(TRACE_VARIABLE):
            note(*"".join(traceback.format_exception(error)).split("\n"))
        note(*map(printable_message, format_error(error)))
        return exit_code(error)


def format_error(error: Exception) -> list[str]:
    """Return the lines that report an error on the terminal."""
    if isinstance(error, ReplicationError):
        fields = [f"  {name}: {text}" for name, text in getattr(error, "fields", ()) if text not in str(error)]
        call_id = getattr(error, "call_id", "")
        notes = [f"call {call_id}"] if call_id else getattr(error, "__notes__", [])
        reason = "" if type(error) is CallerError else f" [{error.reason}]"  # the generic code adds nothing
        return [f"error: {error}{reason}", *fields, *(f"  {note}" for note in notes)]
    if isinstance(error, OSError):
        if error.filename is None:
            return [f"error: System call failed: {error.strerror or error}"]
        return [f"error: Cannot read or write {error.filename}: {error.strerror}. Check the path and its permissions."]
    if _is_usage_error(error):
        return _format_usage_error(error)
    kind = type(error).__name__
    return [f"internal error: {kind}: {error}. Run the command again with {TRACE_VARIABLE}=1 and report the traceback."]


def _is_usage_error(error: Exception) -> bool:
    """Return whether an exception is a click usage error.

    The check is duck-typed because some typer releases vendor click's classes.
    """
    return hasattr(error, "format_message")


def _format_usage_error(error: Any) -> list[str]:
    """Return the message and usage line for an invalid command line."""
    message = error.format_message().replace("\n\t", " ")  # typer lists the valid choices on separate lines
    context = getattr(error, "ctx", None)
    usage = [context.get_usage(), f"Run '{context.command_path} --help' for details."] if context else []
    return [f"error: {message}", *usage]


def exit_code(error: Exception) -> ExitCode:
    """Return the exit code for an exception."""
    if _is_usage_error(error):  # Windows gets this far, but cannot import the modules below.
        return ExitCode.USAGE
    from replication import errors as remote
    from replication._util.errors import ListenError, UnreadableFileError
    from replication.errors import VerificationError
    from replication.node.errors import StoreDamagedError

    # The first matching class wins, so subclasses precede their base classes.
    table: dict[type[Exception], ExitCode] = {
        UnreadableFileError: ExitCode.OPERATOR,
        VerificationError: ExitCode.VERIFICATION,
        remote.NotFoundError: ExitCode.NOT_FOUND,
        remote.ConflictError: ExitCode.CONFLICT,
        remote.PermissionDeniedError: ExitCode.DENIED,
        remote.UnauthenticatedError: ExitCode.DENIED,
        remote.UnavailableError: ExitCode.UNAVAILABLE,
        remote.DeadlineExceededError: ExitCode.UNAVAILABLE,
        remote.ResourceExhaustedError: ExitCode.UNAVAILABLE,
        ListenError: ExitCode.UNAVAILABLE,
        remote.DataLossError: ExitCode.CORRUPT,
        StoreDamagedError: ExitCode.CORRUPT,
        StorageError: ExitCode.DISK,
        CallerError: ExitCode.USAGE,
        OperatorError: ExitCode.OPERATOR,
        OSError: ExitCode.OPERATOR,
    }
    return next((code for kind, code in table.items() if isinstance(error, kind)), ExitCode.INTERNAL)
