"""The `acp service issue` command, which runs the issuer.

The issuer is the service that gives each host its TLS certificate in exchange for a join token, and later renews it.
"""

from __future__ import annotations

from typing import Annotated

from replication.admin.enrollment.addresses import listen_address
from replication.api.client.config import parse_endpoint
from replication.cli.common.signals import run_service
from replication.cli.operations.admin_issuer import IssuerDirOption, open_issuer, parse_lifetime
from replication.node.setup.log_lines import configure_logging


def issue(
    issuer_dir: IssuerDirOption = None,
    listen: Annotated[
        str | None, "Address to listen on. Default: all interfaces, at the port of the issuer's address.", "HOST:PORT"
    ] = None,
    lifetime: Annotated[
        str | None, "Lifetime of new TLS certificates. Default: as set by 'acp admin issuer create'.", "DURATION"
    ] = None,
    metrics: Annotated[str | None, "Address for /metrics, /livez and /readyz over plain HTTP.", "HOST:PORT"] = None,
    endpoint: Annotated[
        list[str] | None,
        "Address of a node, if the issuer cannot reach the voters that it knows. Can be repeated.",
        "ID=HOST:PORT",
    ] = None,
) -> None:
    """Run the issuer, which admits hosts with join tokens and renews TLS certificates.

    The issuer serves HTTPS, including /livez and /readyz. While it is down, the cluster keeps working, but no host can
    join or renew. The `acp admin issuer` commands take effect without a restart.

    Examples:
        acp service issue --issuer-dir issuer
        acp service issue --issuer-dir issuer --listen 0.0.0.0:7443 --metrics 127.0.0.1:9102
    """
    from replication.admin.issuer.admission import Issuer
    from replication.admin.issuer.service import IssuerService

    lifetime_ms = None if lifetime is None else parse_lifetime(lifetime)
    issuer = Issuer(open_issuer(issuer_dir), lifetime_ms, [parse_endpoint(text) for text in endpoint or ()])
    configure_logging("info", "issuer")
    run_service(IssuerService(issuer).run(listen or listen_address(issuer.settings.address), metrics))
