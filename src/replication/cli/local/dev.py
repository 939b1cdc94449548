"""The `acp dev` command, which gives a developer a complete cluster to try an agent against, in one terminal.

It creates and starts the voters and the sidecar as `acp up` does. Until Ctrl-C, it then serves the console, and runs
the tasks of `dev_policy`, which reload the policy and print the calls that need attention. `dev_sample` has the agent
of --sample, and `dev_container` has the additions for a cluster that runs in a container.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import Annotated, Final

import typer

from agent_consensus._discovery import dev_directory
from replication._util.lazy import loading_for_good
from replication._util.paths import remove_file
from replication._util.shell import shell_quote
from replication._util.times import host_time_ms
from replication.admin.enrollment.addresses import pick_free_ports
from replication.admin.enrollment.provision import configure, list_node_dirs, list_process_dirs, parse_policy
from replication.admin.local.dev_directory import CLUSTER_NAME, claim
from replication.admin.local.local_cluster import LocalCluster, sidecar_address
from replication.admin.local.node_policy import PolicyChange, apply_cluster_policy, followed_source
from replication.admin.local.policy_watch import PolicyWatch
from replication.api.client import ClientConfig
from replication.cli.agents.sidecar import parse_listeners
from replication.cli.common import sign_in
from replication.cli.common.options import ApproversOption, JsonOption, PolicyOption, RulesOption, is_entered
from replication.cli.common.output import CommandResult, note, print_results, show
from replication.cli.common.signals import StoppableRunner, interruptible
from replication.cli.local import dev_container, dev_policy
from replication.cli.local.dev_policy import dir_flag_quoted
from replication.cli.local.dev_sample import run_sample, sample_command
from replication.cli.local.up import keep_running, prepare_cluster, require_success, wait_for_cluster
from replication.errors import CallerError
from replication.node.setup.config import TimingSettings, read_config
from replication.node.setup.directory import NodeDirectory

REDIRECT_FILE: Final = "sign-in.html"
"""The page in the cluster directory through which --open passes the link to the browser."""

WARNING: Final = "Development mode: an agent that runs as your user can approve its own calls."

NO_POLICY: Final = "No policy yet: each call of your agent waits for your click, and its link appears here."

WATCHING: Final = "Watching only: nothing is stopped until you load or save a policy, or restart without --watch."

TIMING: Final = TimingSettings(idle_timeout_ms=2400)
"""Three times the default. Heartbeats are most of an idle node's work, and development needs no fast failover."""


def dev(
    ctx: typer.Context,
    directory: Annotated[
        Path | None,
        typer.Option(
            "--dir",
            envvar="ACP_DIR",
            help="Cluster directory. Default: one for each working directory, in ~/.local/state/acp/dev.",
        ),
    ] = None,
    policy: PolicyOption = "",
    approvers: ApproversOption = "",
    rules: RulesOption = None,
    port: Annotated[
        int, typer.Option(help="Port of the console, or 0 for a free port.", metavar="PORT", min=0, max=65535)
    ] = 0,
    open_browser: Annotated[bool, typer.Option("--open", help="Open the console in the default browser.")] = False,
    listen: Annotated[
        str | None, "Additional address of the sidecar, for callers with a token: HOST:PORT or unix:PATH.", "ADDRESS"
    ] = None,
    timeout: Annotated[float, "Time to wait for the cluster to become ready."] = 60.0,
    watch: Annotated[bool, "Stop no call in this run, and print the calls that the policy would have stopped."] = False,
    sample: Annotated[bool, "Run a sample agent against the running cluster, from a second terminal."] = False,
    as_json: JsonOption = False,
) -> None:
    """Run a development cluster with a sidecar and the web console.

    The command starts four voters, and prints a link that signs you in to the console. There, one click votes for all
    voters. Press Enter for a new link, and Ctrl-C to stop everything.

    The cluster keeps using --policy at later starts, and reloads the policy when you save it. Without a policy, each
    call waits for your click, and the command prints a link to it. `acp policy draft` writes your first policy from
    those calls.

    With --watch, the voters run the policy in shadow mode, so nothing is stopped until you load or save a policy, or
    start again without --watch. The shipped policies for the sample agents are always enforced, except for the agents
    that your files name.

    Run the command in your project's directory. The cluster is kept between runs, outside the project. PermitClient()
    and the commands that manage a cluster find it from that directory or below. To start over, delete the directory
    that the command prints. With --json, the command prints one line for each link.

    In the container image, --listen 0.0.0.0:PORT also opens the console's --port on all interfaces, and prints a token
    for agents on the host. On macOS and Windows, the command prints how to start that container.

    Use this command only for development. An agent that runs as the same user can read the keys of all voters.

    Examples:
        acp dev
        acp dev --sample
        acp dev --watch
        acp dev --open --policy policy.toml
        acp dev --policy policies --port 8080 --listen 127.0.0.1:8090
    """
    if sample:
        _refuse_cluster_options(ctx)
        run_sample(directory)
        return
    directory = directory or dev_directory(Path())
    if open_browser:
        sign_in.require_browser()
    sidecar = sidecar_address(directory)
    parse_listeners(listen, [], None)  # Reject an invalid --listen before anything is created.
    with interruptible(), claim(directory):
        with interruptible():  # A signal that a library has discarded must take effect before any node starts.
            is_new = not (directory / "genesis.json").exists()
            if watch and (policy or not is_new):  # A new cluster gets the default file.
                _require_policy_file(directory, policy)
            prepare_cluster(directory, policy, approvers, rules, name=CLUSTER_NAME)
            first = NodeDirectory(list_node_dirs(directory)[0])
            if is_new:  # All voters receive the same calls, so one recording is enough.
                configure(first.path, permits=replace(read_config(first.config).permits, record=True))
                for node_dir in list_node_dirs(directory):
                    configure(node_dir, delete_old_archives=True, timing=TIMING)
            if watch:
                change = PolicyChange(only_watches=True)
                require_success(apply_cluster_policy(directory, list_node_dirs(directory), change))
            saves = PolicyWatch(first.path)
        environment = dev_container.host_environment(directory, listen)
        started_ms = host_time_ms()
        port = port or pick_free_ports(1)[0]
        console = f"http://localhost:{port}"
        options = [f"--console={console}", *([] if listen is None else [f"--listen={listen}"])]
        cluster = LocalCluster(list_process_dirs(directory), is_attached=True, sidecar_options=options)
        with StoppableRunner() as runner, cluster:
            note("Starting the voters …")
            cluster.start()
            with loading_for_good():  # The console loads while the voters start.
                import_module("replication.ui.console.server")
            status = runner.run(wait_for_cluster(directory, cluster, timeout))
            shadow_agents = () if status.policy is None else status.policy.shadow_agents
            document = {
                "cluster_id": status.cluster_id,
                "directory": directory.resolve(),
                "sidecar": sidecar,
                "started": {process_dir.name: pid for process_dir, pid in cluster.pids().items()},
                "shadow_agents": shadow_agents,
                **({"environment": environment} if environment else {}),
            }
            warnings = [WARNING, *([WATCHING] if watch else []), *dev_policy.warn_of_shadow_mode(shadow_agents)]
            if not shadow_agents and dev_policy.has_no_policy(directory):
                warnings.append(NO_POLICY)
            introduction = [
                "",
                *warnings,
                "",
                *_describe(directory, first),
                "",
                *(dev_container.next_steps(environment) if environment else _next_steps(directory, sidecar)),
            ]

            def announce(link: str, is_first: bool) -> None:
                if as_json:
                    line = CommandResult(document | {"url": link.rpartition("/enter")[0], "link": link})
                    print_results(iter([line]), as_json=True)  # The results of an iterator get one line each.
                    note(*(warnings if is_first else []))
                else:
                    _print_link(link, introduction if is_first else [])
                if open_browser:
                    sign_in.open_in_browser(link, directory / REDIRECT_FILE)

            keep_running(
                cluster,
                runner,
                _serve_console(directory, port, announce, is_forwarded=bool(environment)),
                dev_policy.reload_on_save(directory, saves),
                dev_policy.print_shadow_calls(directory, started_ms),
                dev_policy.print_pending_calls(directory, console),
            )


def _require_policy_file(directory: Path, policy: str) -> None:
    """Refuse --watch unless every voter will run a policy file: the one that is requested, or else its own."""
    has_file = parse_policy(policy).file if policy else all(map(followed_source, list_node_dirs(directory)))
    if not has_file:
        raise CallerError("--watch needs voters that run a policy file. Omit --watch, or specify --policy FILE.")


async def _serve_console(
    directory: Path, port: int, announce: Callable[[str, bool], None], *, is_forwarded: bool
) -> None:
    """Serve the console. Pass `announce` the first sign-in link, and a new link whenever the user presses Enter."""
    from replication.ui.console.server import serve_local

    config = ClientConfig.from_directory(directory)
    numbers = count()
    try:
        await serve_local(
            config,
            list(config.sockets),
            port=port,
            is_development=True,
            sample_command=dev_container.SAMPLE_COMMAND if is_forwarded else sample_command(directory),
            is_forwarded=is_forwarded,
            link_requested=sign_in.wait_for_enter,
            ready=lambda link: announce(link, next(numbers) == 0),
        )
    finally:
        remove_file(directory / REDIRECT_FILE)


def _refuse_cluster_options(ctx: typer.Context) -> None:
    for option in ctx.command.params:
        if option.name not in ("sample", "directory") and is_entered(ctx, option.name):
            raise CallerError(
                f"--sample and {option.opts[0]} cannot be used together, because --sample starts no cluster. Run this "
                "command without --sample, and then run acp dev --sample in a second terminal."
            )


def _describe(directory: Path, first: NodeDirectory) -> Iterator[str]:
    recordings = ", with the recorded calls and conversations" if read_config(first.config).permits.record else ""
    yield f"State{recordings} (delete it to start over): {directory}"
    if source := followed_source(first.path):
        yield f"Policy (reloaded when you save it): {source}"


def _next_steps(directory: Path, sidecar: str) -> Iterator[str]:
    yield "Next steps, in another terminal:"
    yield f"  Run a sample agent:          {sample_command(directory)}"
    yield f"  Select this cluster:         export ACP_DIR={shell_quote(directory.resolve())}"
    if "ACP_SIDECAR" in os.environ or not dev_policy.is_found_from_here(directory):
        yield f"  Select its sidecar:          export ACP_SIDECAR={shell_quote(sidecar)}"
    yield "  Protect a Python agent:      PermitClient()"
    yield "  See what the agents do:      acp agents, acp permits --follow"
    if dev_policy.has_no_policy(directory):
        yield f"  Write a policy from calls:   acp policy draft{dir_flag_quoted(directory)}"


def _print_link(link: str, introduction: Sequence[str]) -> None:
    note("Sign in to the console:" if introduction else "New link (browsers that are signed in stay so):")
    show(f"  {link}")
    advice = "The link works once. Press Enter for a new link, or Ctrl-C to stop."
    note(advice, *sign_in.forwarding_advice(link), *introduction)
