"""Checks that the intake is safe to start, and runs its parts together."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

from replication._util.addresses import is_address, is_loopback, split_address
from replication._util.errors import ConfigError
from replication._util.files import read_private
from replication._util.http import serve_http
from replication._util.listener import listen_at
from replication._util.logs import LimitedLog
from replication._util.monitoring import metrics_and_checks, serve_monitoring
from replication._util.paths import require_exclusive
from replication._util.tasks import run_together
from replication._util.tls_files import pem_path
from replication._util.toml import reject_setting
from replication.admin.intake.backlog import ReportBacklog
from replication.admin.intake.dispatcher import ReportDispatcher
from replication.admin.intake.metrics import IntakeMetrics
from replication.admin.intake.queue_file import QueueFile
from replication.admin.intake.reviews import HoldReviewer
from replication.admin.intake.settings import IntakeSettings, SenderTokens
from replication.admin.intake.webhooks import WebhookApplication
from replication.api.client import AsyncClient, ClientConfig
from replication.errors import OperatorError, RemoteError, ResponseError, VerificationError
from replication.protocol.crypto.pki import key_digest

CLIENT_ROUNDS: Final = 3
"""The number of times that one attempt tries every node. A stopped cluster then costs a sender half a second."""

CHECK_SECONDS: Final = 2.0
"""The time limit of each question to the cluster at the start. An outage must not keep the intake from queueing."""

KEEP_ALIVE_SECONDS: Final = 120
"""Longer than most senders keep an idle connection, because an alert that crosses the server's close is lost."""

RELOAD_SECONDS: Final = 10.0

OWN_CERTIFICATE: Final = (
    "Give the intake its own directory: create a token with `acp admin issuer token operator intake`, pass it to "
    "`acp join`, and specify the new directory with --dir DIR."
)

_log = logging.getLogger(__name__)


async def run_intake(config: ClientConfig, settings: IntakeSettings, seconds: float, ready: Callable[[], None]) -> None:
    """Run the intake until the task is canceled.

    `seconds` is the time limit of one call to the cluster, and `ready` is called once senders can connect.

    Raises:
        OperatorError: A setting, a file or an address is unusable, or the intake's key could vote.
    """
    tls = _tls_context(settings)
    tokens = SenderTokens(settings.sources)
    async with AsyncClient(config, rounds=CLIENT_ROUNDS, timeout_seconds=seconds) as client:
        with ExitStack() as stack:
            file = stack.enter_context(closing(QueueFile(settings.state)))
            backlog = ReportBacklog(file.read())
            await _check_cluster(client, settings)
            metrics = IntakeMetrics(settings.sources, backlog)
            dispatcher = ReportDispatcher(client, backlog, file, metrics, tokens.salt, len(settings.sources))
            listener = stack.enter_context(listen_at(settings.listen, "--listen"))
            monitoring = settings.metrics and stack.enter_context(listen_at(settings.metrics, "--metrics"))
            application = WebhookApplication(settings.sources, tokens, dispatcher, metrics)
            server = serve_http(application, listener, tls=tls, keep_alive_seconds=KEEP_ALIVE_SECONDS)
            work = [dispatcher.run(), server, _keep_fresh(settings, tokens, tls)]
            if monitoring:
                handler = metrics_and_checks(metrics, {"/healthz": lambda: dispatcher.disk_problem})
                work.append(serve_monitoring(monitoring, handler))
            if after_ms := settings.review_after_ms:
                work.append(HoldReviewer(client, metrics, after_ms).run())
            _log.info("listening on %s, with %d reports in the queue", settings.listen, len(backlog.entries))
            ready()
            await run_together(work)


async def _check_cluster(client: AsyncClient, settings: IntakeSettings) -> None:
    """Refuse a key that can vote, and an action that the cluster does not know, as far as the nodes can be reached."""
    digest = key_digest(client.config.certificate)
    statuses = await client.survey(timeout_seconds=CHECK_SECONDS)
    if voters := [
        node for node, status in statuses.items() if digest in (pin.key_digest for pin in status.pinned_keys)
    ]:
        problem = f"The intake's key can cast the vote of {', '.join(voters)}, because it is pinned. {OWN_CERTIFICATE}"
        # A faulty voter must not be able to keep the intake from starting.
        if len(voters) > client.epoch_chain().latest.max_faulty:
            raise OperatorError(problem)
        _log.error("%s", problem)
    if len(statuses) < client.epoch_chain().latest.quorum:  # The others might know newer voting rules.
        return
    with suppress(RemoteError, ResponseError, VerificationError):
        actions = (await client.epoch(timeout_seconds=CHECK_SECONDS)).rules.actions
        for rule in (rule.settings for source in settings.sources.values() for rule in source.rules):
            if rule.action not in actions:
                raise ConfigError(
                    f"The rule {rule.name!r} has action = {rule.action!r}, which the cluster's voting rules lack. "
                    "Correct the name, or add the action to the voting rules."
                )


def _tls_context(settings: IntakeSettings) -> ssl.SSLContext | None:
    if not is_address(settings.listen):
        reject_setting("listen", settings.listen, "it must be HOST:PORT")
    if settings.tls_cert is None or settings.tls_key is None:
        if settings.tls_cert or settings.tls_key or not is_loopback(split_address(settings.listen)[0]):
            raise ConfigError(
                f"Listening on {settings.listen} with TLS needs both --tls-cert and --tls-key, or tls_cert and tls_key "
                "in the file. Only a loopback address can do without TLS, which protects the senders' tokens."
            )
        return None
    return _load_pair(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), settings.tls_cert, settings.tls_key)


def _load_pair(context: ssl.SSLContext, certificate: Path, key: Path) -> ssl.SSLContext:
    read_private(key)
    try:
        for file in (certificate, key):
            require_exclusive(file)
        # A failure leaves a context with half a pair, so another one goes first. The password prevents a prompt.
        for each in (ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), context):
            with pem_path(certificate) as chain, pem_path(key) as private:
                each.load_cert_chain(chain, private, password=b"")
    except OSError as error:
        raise ConfigError(
            f"Cannot load {certificate} with {key}: {error}. Specify a PEM certificate and its unencrypted key."
        ) from error
    return context


async def _keep_fresh(settings: IntakeSettings, tokens: SenderTokens, tls: ssl.SSLContext | None) -> None:
    """Follow the files of the tokens and of the TLS certificate, because a restart would lose Falco's alerts."""
    warnings = LimitedLog(_log, 600.0)
    while True:
        await asyncio.sleep(RELOAD_SECONDS)
        reloads: list[Callable[[], object]] = [partial(tokens.reload, name) for name in settings.sources]
        if tls and settings.tls_cert and settings.tls_key:
            reloads.append(partial(_load_pair, tls, settings.tls_cert, settings.tls_key))
        for reload in reloads:
            try:
                reload()
            except OperatorError as error:
                warnings.warning("keeping what was loaded before: %s", error, topic=str(error))
