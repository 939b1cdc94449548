"""The `acp service intake` command, which turns alerts into proposals. `replication.admin.intake` has the service."""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import msgspec

from agent_consensus.formats.escape import printable
from replication._util.files import read_file
from replication._util.host.systemd import notify_ready
from replication.admin.intake.alerts import MAX_BODY_BYTES, split_alerts
from replication.admin.intake.rules import AlertReport, apply_rules, place_of
from replication.admin.intake.service import OWN_CERTIFICATE, run_intake
from replication.admin.intake.settings import IntakeSettings, load_settings
from replication.api.client import ClientConfig
from replication.cli.common.connection import ConnectionOptions
from replication.cli.common.main import ExitCode
from replication.cli.common.options import reject_options
from replication.cli.common.output import CommandResult
from replication.cli.common.signals import run_service
from replication.errors import CallerError, OperatorError
from replication.node.setup.config import read_pinned_keys
from replication.node.setup.log_lines import configure_logging
from replication.protocol.crypto.pki import identity_from_certificate, key_digest
from replication.protocol.crypto.roles import Role


def intake(
    options: ConnectionOptions,
    config: Annotated[Path | None, "Sources and rules (TOML). Default: intake.toml in --dir."] = None,
    state: Annotated[Path | None, "Directory of the queue. Default: next to the configuration.", "DIR"] = None,
    listen: Annotated[str | None, "Address for senders. Default: 127.0.0.1:8095.", "HOST:PORT"] = None,
    tls_cert: Annotated[Path | None, "TLS certificate for --listen (PEM). Required beyond loopback."] = None,
    tls_key: Annotated[Path | None, "Private key for --tls-cert (PEM)."] = None,
    metrics: Annotated[str | None, "Address on which to serve Prometheus metrics and /healthz.", "HOST:PORT"] = None,
    test: Annotated[Path | None, "Saved webhook on which to try the rules, or - for stdin.", "FILE"] = None,
    source: Annotated[str | None, "Source whose rules --test tries. Default: the only source.", "NAME"] = None,
) -> CommandResult | None:
    """Turn the alerts of Alertmanager, Falco and other senders into proposals.

    Rules in the configuration file map each alert to an action, an agent, an incident and evidence. Alerts that the
    cluster cannot take yet wait in a queue on disk. The service can also propose to release agents whose quarantine has
    reached a certain age. It needs an operator certificate, and never votes.

    With --test, the command prints what the rules would propose, and needs no cluster. It exits with 3 if no rule
    matches, and with 2 if an alert is invalid or a rule fails on it.

    Examples:
        acp service intake --dir operator --config intake.toml
        acp service intake --config intake.toml --test alert.json
    """
    if config is None:
        if options.directory is None:
            raise CallerError(
                "No configuration was specified. Use --config FILE, or --dir with a directory that has intake.toml."
            )
        config = options.directory / "intake.toml"
    settings = load_settings(config)
    if test is not None:
        return _try_rules(settings, source, test)
    reject_options("only --test selects a source", source=source)
    given: dict[str, Any] = dict(state=state, listen=listen, tls_cert=tls_cert, tls_key=tls_key, metrics=metrics)  # noqa: C408
    settings = replace(settings, **{key: value for key, value in given.items() if value is not None})
    configure_logging("info", "intake")
    service = run_intake(proposer_config(options), settings, options.timeout, notify_ready)
    run_service(service, "Stopped. Queued alerts are kept.")
    return None


def proposer_config(options: ConnectionOptions) -> ClientConfig:
    """Return settings with which a client can propose through every node, but can cast no vote."""
    if options.node_dir is not None:
        raise CallerError(f"The intake cannot use {options.node_dir}, whose files can cast a vote. {OWN_CERTIFICATE}")
    if options.role not in (None, "operator"):
        raise CallerError(f"The intake runs only as an operator, and not as {options.role}. Omit --role.")
    reject_options("the intake must be able to avoid a faulty node", node=options.node)
    config = replace(options, role="operator").client_config()
    if (role := identity_from_certificate(config.certificate).role) is not Role.OPERATOR:
        raise CallerError(
            f"The intake cannot use {config.certificate_name}, which has the role {role}. {OWN_CERTIFICATE}"
        )
    for file in options.directory.glob("*/config.toml") if options.directory else ():
        with suppress(OperatorError, OSError, ValueError):  # A node with such a file accepts no pinned key.
            if key_digest(config.certificate) in read_pinned_keys(file)[0].values():
                raise CallerError(f"The intake's key can cast a vote, because {file} pins it. {OWN_CERTIFICATE}")
    return replace(config, sockets={}, propose_locally=False)


def _try_rules(settings: IntakeSettings, name: str | None, file: Path) -> CommandResult:
    names = list(settings.sources)
    if (source := settings.sources.get(names[0] if name is None and len(names) == 1 else name or "")) is None:
        raise CallerError(f"Select a source with --source NAME. The configuration has: {', '.join(names) or 'none'}.")
    # Standard input is taken exactly as the service would take the body of a request.
    body = sys.stdin.buffer.read(MAX_BODY_BYTES + 1) if str(file) == "-" else read_file(file, MAX_BODY_BYTES)
    group = split_alerts(body, source.format)
    readings = [apply_rules(source.rules, item, source.format) for item in group.alerts]
    lines = [group.problem] if group.problem else []
    for number, reading in enumerate(readings, 1):
        lines += [f"{place_of(number, report.rule)}: {_describe(report)}" for report in reading.reports]
        lines += [f"{place_of(number, rule)}: FAILED. {error}" for rule, error in reading.errors.items()]
        lines += [f"{place_of(number, rule)}: nothing, because {why}" for rule, why in reading.skipped.items()]
    if group.problem or any(reading.errors for reading in readings):
        code = ExitCode.USAGE
    else:
        code = ExitCode.OK if any(reading.reports for reading in readings) else ExitCode.NOT_FOUND
    document = json.loads(msgspec.json.encode({"alerts": readings, "error": group.problem or None}))
    return CommandResult(
        document, *map(printable, lines), messages=() if readings else "The body has no alert.", code=code
    )


def _describe(report: AlertReport) -> str:
    limits = report.restriction
    tools = f", deny {list(limits.deny)}, review {list(limits.review)}" if limits else ""
    subject = f"{report.action} {report.target}".strip()
    return f"{subject}{tools}, incident {report.incident!r}, evidence {bytes(report.evidence).decode()}"
