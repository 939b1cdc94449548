"""The `acp service notify` command, which sends notifications about proposals and problems."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from difflib import get_close_matches
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

from replication._util.files import read_private, require_safe_parents
from replication._util.host.systemd import notify_ready
from replication._util.toml import read_toml
from replication.admin.hosts.host_services import VIEWERS
from replication.api.client import AsyncClient, ClientConfig
from replication.cli.common.connection import ConnectionOptions
from replication.cli.common.host_service import switch_to_owner
from replication.cli.common.main import ExitCode
from replication.cli.common.output import CommandResult, note
from replication.cli.common.signals import run_service
from replication.errors import CallerError, OperatorError, UsageError
from replication.node.setup.log_lines import configure_logging
from replication.protocol.schema.voting_rules import KNOWN_ACTIONS
from replication.ui.notify.destinations import NotificationService, create_services
from replication.ui.notify.messages import NotificationBuilder
from replication.ui.notify.news import describe_unknown_action
from replication.ui.notify.notifier import Notifier, check_cluster
from replication.ui.notify.settings import NotifySettings
from replication.ui.notify.state import load_state


def notify(
    options: ConnectionOptions,
    config: Annotated[Path | None, "Notification configuration (TOML). Default: notify.toml in --dir."] = None,
    state: Annotated[Path | None, "File that stores the delivery state. Default: next to the configuration."] = None,
    test: Annotated[bool, "Check the set-up, send a test notification to every configured URL, and exit."] = False,
) -> CommandResult | None:
    """Send chat, email or pager notifications about proposals and problems.

    The service sends a notification when a proposal needs a vote and when it is resolved. It covers every missing vote,
    or with --node only the vote of that node. It also reports approved escalations, actions that were not executed, and
    the warnings of acp doctor about the whole cluster. It needs a viewer certificate.

    The configuration file lists Apprise URLs, such as `urls = ["slack://...", "mailto://..."]`. This command requires
    the notify extra.

    Examples:
        acp service notify --dir viewer --config notify.toml
        acp service notify --config notify.toml --test
    """
    if find_spec("apprise") is None:
        raise OperatorError(
            "This command requires the 'notify' extra, which is not installed. "
            "From the source directory, run: pip install '.[notify]'"
        )
    # Operators test their URLs before the notifier joins the cluster, when no systemd unit is enabled for it yet.
    if test and options.directory is None:
        switch_to_owner(VIEWERS["notify"].directory)
    if config is None:
        if options.directory is None:
            raise CallerError(
                "No notification configuration was specified. Use --config FILE, or --dir with a directory that "
                "contains notify.toml."
            )
        config = options.directory / "notify.toml"
    require_safe_parents(config)
    settings = read_toml(read_private(config), NotifySettings, str(config))  # URLs contain passwords
    configure_logging("info", "notify")
    services = create_services(settings)
    if test and state is None and options.directory == VIEWERS["notify"].directory:
        state = options.directory.with_name("notify.state")  # The systemd unit passes this file.
    state = state or config.with_suffix(".state")
    if test:
        load_state(state, services)
        has_joined = options.directory is not None and (options.directory / "genesis.json").exists()
        return asyncio.run(_send_test(_client_config(options) if has_joined else None, settings, services))
    builder = NotificationBuilder(settings, options.node or "")
    run_service(_notify(_client_config(options), builder, services, state), "Stopped.")
    return None


def _client_config(options: ConnectionOptions) -> ClientConfig:
    return replace(options.viewer_config("notifier"), discover_voters=True)  # --node selects only the vote.


async def _check_actions(config: ClientConfig | None, settings: NotifySettings) -> None:
    """Check `approved_actions` against the cluster or, if there is none to ask, against the standard actions."""
    if config is not None:
        async with AsyncClient(config) as client:
            if await check_cluster(client, settings) is not None:
                return
    for name in sorted(set(settings.approved_actions) - KNOWN_ACTIONS):
        if get_close_matches(name.lower(), KNOWN_ACTIONS, cutoff=0.8):
            problem = describe_unknown_action([name], KNOWN_ACTIONS)
            raise UsageError(f"{problem}. If it is a custom action, test with --dir DIR while the cluster runs.")
        note(f"Cannot check the custom action {name!r:.80} without the cluster. The notifier checks it at its start.")


async def _send_test(
    config: ClientConfig | None, settings: NotifySettings, services: list[NotificationService]
) -> CommandResult:
    await _check_actions(config, settings)
    message = {
        "title": "Test notification from Agent Consensus",
        "body": "This channel will receive notifications about proposals that need a vote.",
        "notify_type": "warning",  # For "info", the plugins of some pagers send nothing and report success.
    }
    outcomes = await asyncio.gather(*(service.send(**message) for service in services), return_exceptions=True)
    results = {service.name: outcome is True for service, outcome in zip(services, outcomes, strict=True)}
    failure = "FAILED. Check the URL and the network connection. A redirect also counts as a failure"
    lines = [f"{name}: {'sent' if is_sent else failure}" for name, is_sent in results.items()]
    return CommandResult(results, *lines, code=ExitCode.OK if all(results.values()) else ExitCode.UNAVAILABLE)


async def _notify(
    config: ClientConfig, builder: NotificationBuilder, services: list[NotificationService], state: Path
) -> None:
    def announce() -> None:
        scope = f"the vote of {builder.voter}" if builder.voter else "every vote"
        note(f"Sending notifications about {scope} to {', '.join(service.name for service in services)}.")
        notify_ready()

    async with AsyncClient(config) as client:
        await Notifier(client, builder, services, state).run(announce)
