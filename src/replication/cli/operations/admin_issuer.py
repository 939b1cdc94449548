"""The `acp admin issuer` commands, which create the issuer and manage its join tokens.

The *issuer* is the service that gives each host its TLS certificate, in exchange for a *join token* that `acp join`
presents. It signs with an intermediate CA, so that the root key can stay offline. A `Delegation` is such an
intermediate on its way from the root CA to the issuer. The *founders* are the voters and executors of a new cluster's
genesis file.

The commands work on the issuer's directory through `replication.admin.issuer.administration`. Without --issuer-dir,
that is the directory of this host's systemd service, and `installed_host` switches to the service's user.
"""

from __future__ import annotations

import datetime as dt
import re
import time
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from replication._util.files import write_private
from replication._util.paths import make_directory, require_exclusive
from replication._util.shell import shell_quote
from replication._util.times import parse_duration_ms
from replication.admin.enrollment.ca import fingerprints, is_ca_dir, wrap_write_errors
from replication.admin.hosts.host_services import CA_DIR, require_installed
from replication.admin.issuer import administration
from replication.admin.issuer.administration import INTERMEDIATE_DAYS, Delegation, IssuerPlan, NewCluster
from replication.admin.issuer.directory import IssuerDirectory
from replication.admin.issuer.kubernetes import OWN_CLUSTER, audience_of
from replication.admin.issuer.messages import holder_key
from replication.admin.issuer.registry import NameRecord, Workload
from replication.admin.issuer.tokens import Token
from replication.admin.local.rules_file import read_founding_options
from replication.cli.common import installed_host
from replication.cli.common.options import (
    RecoveryOption,
    RoleName,
    RulesOption,
    parse_agent_name,
    reject_options,
)
from replication.cli.common.output import CommandResult, table
from replication.errors import CallerError
from replication.protocol.crypto import pki
from replication.protocol.crypto.roles import SIGNING_ROLES, Role
from replication.ui.html import moment

IssuerDirOption = Annotated[
    Path | None,
    typer.Option(envvar="ACP_ISSUER_DIR", help="Directory of the issuer. Default: that of the systemd service."),
]
CaDirOption = Annotated[
    Path | None, f"Directory of the root certificate authority (CA). Default without --issuer-dir: {CA_DIR}."
]
NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Name of the voter, executor or client.")]

DEFAULT_EXPIRES: Final = "1h"

MIN_LIFETIME_MS: Final = 5000
"""The shortest lifetime of a TLS certificate. Hosts check once a second whether a certificate is due."""


def create(
    address: Annotated[str, "Address at which hosts reach the issuer.", "HOST:PORT"],
    issuer_dir: IssuerDirOption = None,
    ca_dir: CaDirOption = None,
    voter: Annotated[list[str] | None, "Name of a founding voter. Can be repeated.", "NAME"] = None,
    executor: Annotated[list[str] | None, "Name of a founding executor. Can be repeated.", "NAME"] = None,
    name: Annotated[str | None, "Display name of the new cluster. Default: agent-consensus."] = None,
    rules: RulesOption = None,
    recovery: RecoveryOption = None,
    lifetime: Annotated[str, "Lifetime of the TLS certificates that the issuer signs.", "DURATION"] = "90d",
    expires: Annotated[
        str | None, f"Time after which the founders' unused tokens expire. Default: {DEFAULT_EXPIRES}.", "DURATION"
    ] = None,
    token_dir: Annotated[Path | None, "Directory for the founders' tokens, as NAME.token. Default: print them."] = None,
) -> CommandResult:
    """Create the issuer of a new or an existing cluster.

    With --voter, the command creates the root CA if it is missing, and a join token for each founder. The issuer builds
    the genesis file when all founders have joined. Without --voter, the cluster in --ca-dir gains an issuer.

    The issuer never needs the root key again, except for `acp admin issuer rotate`. Move --ca-dir offline afterward.
    Repeating the command changes nothing.

    Without --issuer-dir, run the command as root on a host with the systemd units. It then also starts the issuer.

    Examples:
        acp admin issuer create --address issuer.example.com:7443 --voter node-1 --voter node-2
        acp admin issuer create --issuer-dir issuer --ca-dir ca --address issuer.example.com:7443 --voter node-1
        acp admin issuer create --issuer-dir issuer --ca-dir ca --address issuer.example.com:7443
    """
    cluster = None
    if voter:
        cluster = NewCluster(name or "agent-consensus", voter, executor or (), *read_founding_options(rules, recovery))
    else:
        reject_options(
            "no cluster is founded without --voter",
            executor=executor or None,
            name=name,
            rules=rules,
            recovery=recovery,
            expires=expires,
            token_dir=token_dir,
        )
    plan = IssuerPlan(address, parse_lifetime(lifetime), cluster)
    expires_ms = parse_duration_ms(expires or DEFAULT_EXPIRES, "--expires")
    ca_dir = _select_ca_dir(ca_dir, issuer_dir)
    plan.check()
    if issuer_dir is None:
        if token_dir is not None:
            raise CallerError("--token-dir requires --issuer-dir. To save the tokens in a script, use --json instead.")
        return installed_host.create_issuer(
            plan, ca_dir, lambda directory, delegation: create_issuer(directory, plan, delegation, expires_ms, None, "")
        )
    require_exclusive(issuer_dir)
    directory = IssuerDirectory(issuer_dir)
    administration.check_directories(directory, ca_dir)
    # A repeated command needs no delegation, so it still works after the root CA has been moved offline.
    is_needed = is_ca_dir(ca_dir) or not directory.settings_file.exists()
    delegation = (
        administration.delegate(ca_dir, cluster, is_repeat=directory.settings_file.exists()) if is_needed else None
    )
    next_step = f"Start the issuer with: acp service issue --issuer-dir {shell_quote(directory.path)}"
    return create_issuer(directory, plan, delegation, expires_ms, token_dir, next_step)


def create_issuer(
    directory: IssuerDirectory,
    plan: IssuerPlan,
    delegation: Delegation | None,
    expires_ms: int,
    token_dir: Path | None,
    next_step: str,
) -> CommandResult:
    """Create an issuer and the tokens that its founders lack, without touching the CA directory."""
    is_new = administration.create(directory, plan, delegation)
    tokens = [
        administration.draft_token(directory, role, name, (), expires_ms)
        for name, role in administration.founders_without_token(directory).items()
    ]
    for founder in tokens:
        if token_dir is not None:  # Saved before it is valid, so that a crash cannot lose a valid token.
            with wrap_write_errors(token_dir):
                make_directory(token_dir, 0o700, parents=True)
            write_private(token_dir / f"{founder.name}.token", f"{founder.text}\n".encode())
        administration.register_token(directory, founder)
    messages = [f"Created the issuer in {directory.path}." if is_new else f"{directory.path} already has this issuer."]
    if tokens:
        saved = (
            "Run acp join with each token on its founder's host"
            if token_dir is None
            else f"The tokens are in {token_dir}"
        )
        messages.append(f"{saved}. Each token works once, until {moment(tokens[0].expires_ms)}.")
    elif plan.cluster is not None and directory.genesis() is None:
        messages.append("Tokens are shown only once. To replace one, run: acp admin issuer token node NAME")
    shown = tokens if token_dir is None else []
    document = {"issuer_dir": directory.path, "created": is_new, "tokens": {item.name: item.text for item in shown}}
    return CommandResult(document, *map(_join_command, shown), messages=[*messages, *filter(None, [next_step])])


def _join_command(founder: Token) -> str:
    """Return a founder's command. It is indented, so that a terminal does not wrap it."""
    node_options = " --address HOST:PORT --policy policy.toml" if founder.role is Role.NODE else ""
    return f"  acp join {founder.text} --dir {founder.name}{node_options}"


def token(
    role: Annotated[RoleName, typer.Argument(metavar="ROLE", help="Role to grant.")],
    name: NameArgument,
    issuer_dir: IssuerDirOption = None,
    agent: Annotated[
        list[str] | None,
        typer.Option(
            help="Allow the enforcer to request permits for this agent and its sub-agents. Can be repeated.",
            callback=parse_agent_name,
        ),
    ] = None,
    service_account: Annotated[
        str | None, "Kubernetes service account whose pods may join as this enforcer.", "NAMESPACE/NAME"
    ] = None,
    oidc_url: Annotated[
        str | None, "OpenID Connect issuer URL of the pods' Kubernetes cluster. Default: this pod's cluster.", "URL"
    ] = None,
    expires: Annotated[
        str | None, f"Time after which the token expires if it is unused. Default: {DEFAULT_EXPIRES}.", "DURATION"
    ] = None,
    replace: Annotated[bool, "Let the token take over a name that is in use."] = False,
) -> CommandResult:
    """Create a join token for a host or service account.

    The roles are node, executor, enforcer (an agent host), viewer, operator and admin. A token grants a TLS
    certificate, never membership: the voters approve each new node or executor. A host's token works once, and the
    issuer stores only its digest. It invalidates any earlier token for the same name.

    With --service-account, the token is reusable and not secret, because each pod also sends a service account token.

    Examples:
        acp admin issuer token enforcer crew-host --agent crew --issuer-dir issuer
        acp admin issuer token enforcer crew --agent crew --service-account agents/crew --issuer-dir issuer
        acp admin issuer token node node-5 --issuer-dir issuer
        acp admin issuer token node node-3 --replace --expires 10m --issuer-dir issuer
    """
    directory = open_issuer(issuer_dir)
    expires_ms = parse_duration_ms(expires or DEFAULT_EXPIRES, "--expires")
    created = administration.draft_token(directory, Role(role), name, agent or (), expires_ms)
    if service_account is not None:
        reject_options("a token with --service-account does not expire", expires=expires)
        workload = Workload(service_account, OWN_CLUSTER if oidc_url is None else oidc_url.rstrip("/"))
        return _workload_token(directory, created, workload, may_replace=replace)
    reject_options("no Kubernetes cluster is used without --service-account", oidc_url=oidc_url)
    administration.register_token(directory, created, may_replace=replace)
    message = f"The token for {role} {name} works once, until {moment(created.expires_ms)}. Pass it to acp join."
    document = {"token": created.text, "role": role, "name": name, "expires_ms": created.expires_ms}
    with directory.registry() as registry:
        advice = _revocation_advice(registry.get(name))
    return CommandResult(document, created.text, messages=[message, *advice, *_warnings(directory)])


def _workload_token(
    directory: IssuerDirectory, draft: Token, workload: Workload, *, may_replace: bool
) -> CommandResult:
    created = administration.register_workload(directory, draft, workload, may_replace=may_replace)
    audience = audience_of(created.cluster.hex())
    messages = [
        f"Every pod of {workload.service_account} can join as {created.name} with this token, which is not secret.",
        f"Audience of the pods' service account tokens: {audience}",
    ]
    document = {"token": created.text, "role": created.role, "name": created.name, "audience": audience}
    return CommandResult(document, created.text, messages=[*messages, *_warnings(directory)])


def readmit(
    name: NameArgument,
    key: Annotated[str, "Digest of the new key, as printed by 'acp join' on the host.", "DIGEST"],
    issuer_dir: IssuerDirOption = None,
) -> CommandResult:
    """Let a host that has lost its directory join once more with its used token.

    Take the digest from the host's own output, because any holder of the used token can ask for a readmission. A node
    or an executor also needs the voters' approval of its new key.

    Examples:
        acp admin issuer readmit node-3 --key DIGEST --issuer-dir issuer
    """
    if not re.fullmatch(r"[0-9a-f]{64}", key):
        raise CallerError(f"Invalid --key {key!r:.100}. Use the 64 hex digits that acp join printed on the host.")
    record = administration.readmit(open_issuer(issuer_dir), name, key)
    messages = [f"{name} can join once more with this key. Repeat acp join on its host, unless it is still waiting."]
    if record.role in SIGNING_ROLES:
        messages.append("The host then prints the proposal that the voters have to approve.")
    if record.request is not None and key != holder_key(record.request):
        messages += _revocation_advice(record)
    return CommandResult({"name": name, "key_digest": key}, messages=messages)


def list_names(issuer_dir: IssuerDirOption = None) -> CommandResult:
    """List the hosts and tokens of the issuer, and the expiry of its certificates.

    The JSON output has the complete key digests.

    Examples:
        acp admin issuer list --issuer-dir issuer
    """
    directory = open_issuer(issuer_dir)
    settings = directory.settings()
    genesis = directory.genesis()
    intermediate = directory.intermediate().certificates
    with directory.registry() as registry:
        names = [_describe(record) for record in registry.records()]
    superseded = administration.superseded_certificates(directory)
    expires_ms = int(pki.expiry(intermediate).timestamp()) * 1000
    document = {
        "address": settings.address,
        "cluster_id": None if genesis is None else genesis.cluster,
        "authorities": fingerprints(directory.roots()),
        "intermediate_key_digest": pki.key_digest(intermediate),
        "intermediate_expires_ms": expires_ms,
        "names": names,
        "superseded_certificates": superseded,
    }
    messages = []
    for name, digests in superseded.items():
        messages.append(
            f"{name} has superseded TLS certificates that are still valid. To reject them, run on each node:"
        )
        messages += _revoke_commands(digests)
    rows = [
        (
            item["name"],
            item["role"],
            item["agents"],
            item["service_account"] or item["token"],
            "-".join(re.findall("....", item["key_digest"][:20])),  # Groups of four digits are easier to compare.
            moment(item["certificate_expires_ms"]) if item["certificate_expires_ms"] else "",
            item["proposal_id"],
        )
        for item in names
    ]
    return CommandResult(
        document,
        f"Issuer: {settings.address}",
        f"Cluster ID: {'none until all founders have joined' if genesis is None else genesis.cluster}",
        f"Intermediate CA: key:{pki.key_digest(intermediate)}, valid until {moment(expires_ms)}",
        table("", ("name", "role", "agents", "token", "key", "certificate expires", "proposal"), rows),
        messages=[*messages, *_warnings(directory)],
    )


def _describe(record: NameRecord) -> dict[str, Any]:
    """Return a name of the issuer's registry as `acp admin issuer list --json` prints it."""
    grant = record.grant
    state = "none"
    if grant is not None and grant.is_used:
        state = "readmitted" if grant.readmitted_key else "used"
    elif grant is not None:
        state = "expired" if time.time() * 1000 > grant.expires_ms else "unused"
    return {
        "name": record.name,
        "role": record.role.value,
        "agents": list(record.agents if record.request or record.workload or grant is None else grant.agents),
        "service_account": "" if record.workload is None else record.workload.service_account,
        "oidc_url": "" if record.workload is None else record.workload.oidc_url,
        "token": state,
        "token_expires_ms": 0 if grant is None else grant.expires_ms,
        "key_digest": "" if record.request is None else holder_key(record.request),
        "certificate_expires_ms": record.certificate_expires_ms,
        "proposal_id": record.proposal_id,
    }


def remove(name: NameArgument, issuer_dir: IssuerDirOption = None) -> CommandResult:
    """Stop the renewals of a name, and invalidate its token.

    The current TLS certificate stays valid until it expires or the nodes revoke it. A voter or an executor stays a
    member until the voters approve `acp admin voters remove`.

    Examples:
        acp admin issuer remove crew-host --issuer-dir issuer
    """
    directory = open_issuer(issuer_dir)
    record = administration.remove(directory, name)
    certificates = administration.certificates_of(directory, name)
    messages = [f"Removed {record.role.value} {name} from the issuer."]
    entries = certificates if record.workload is None else [f"name:{name}"]
    if entries:
        messages.append("Its TLS certificates are valid until they expire. To reject them now, run on each node:")
        messages += _revoke_commands(entries)
    if record.role in SIGNING_ROLES and record.certificate_expires_ms:
        messages.append(f"To end its membership, run: acp admin voters remove {name}")
    return CommandResult({"name": name, "role": record.role, "certificates": certificates}, messages=messages)


def rotate(
    issuer_dir: IssuerDirOption = None,
    ca_dir: CaDirOption = None,
    days: Annotated[
        float, typer.Option(help="Validity period of the new intermediate CA.", metavar="DAYS", min=0.0001, max=36500)
    ] = INTERMEDIATE_DAYS,
) -> CommandResult:
    """Replace the issuer's intermediate CA, and copy the current root CAs to the issuer.

    Run this command before the intermediate expires, after a compromise of the issuer, and during a rotation of the
    root CA. A running issuer switches within seconds, and hosts switch at their next renewal.

    Examples:
        acp admin issuer rotate --issuer-dir issuer --ca-dir ca
    """
    # The CA is read first, because `open_issuer` can drop the privileges that this needs.
    delegate = installed_host.delegate if issuer_dir is None else administration.delegate
    delegation = delegate(_select_ca_dir(ca_dir, issuer_dir), None, days)
    directory = open_issuer(issuer_dir)
    previous = pki.key_digest(administration.rotate(directory, delegation))
    earlier = list(dict.fromkeys([*delegation.earlier, previous]))
    expires_ms = int(pki.expiry(delegation.certificate).timestamp()) * 1000
    document = {
        "intermediate_key_digest": pki.key_digest(delegation.certificate),
        "intermediate_expires_ms": expires_ms,
        "previous_key_digest": previous,
        "earlier_key_digests": earlier,
    }
    messages = [
        f"The new intermediate CA is valid until {moment(expires_ms)}.",
        "If the issuer was compromised, revoke every earlier intermediate on each node:",
        *_revoke_commands([f"key:{digest}" for digest in earlier]),
    ]
    return CommandResult(document, messages=[*messages, *_warnings(directory)])


def _revoke_commands(entries: list[str]) -> list[str]:
    return [f"  acp admin certs revoke NODE_DIR {entry}" for entry in entries]


def _revocation_advice(record: NameRecord | None) -> list[str]:
    """Return the lines that explain how to reject the holder of a name without rejecting its successor."""
    if record is None or record.request is None:
        return []
    if record.role in SIGNING_ROLES:  # Each renewal has another TLS key, so the set is complete only at the end.
        return [
            "If the old host was compromised, run 'acp admin issuer list' a minute after the voters have approved the "
            "new key, and revoke the superseded TLS certificates."
        ]
    return [
        "If the old key was compromised, and the host joins with a new key, run on each node:",
        *_revoke_commands([f"key:{holder_key(record.request)}"]),
    ]


def open_issuer(issuer_dir: Path | None) -> IssuerDirectory:
    """Return the directory that --issuer-dir selects. Without it, become the user of this host's issuer service."""
    return installed_host.open_issuer() if issuer_dir is None else IssuerDirectory(issuer_dir)


def _select_ca_dir(ca_dir: Path | None, issuer_dir: Path | None) -> Path:
    if issuer_dir is None:
        require_installed("--issuer-dir")
        return ca_dir or CA_DIR
    if ca_dir is None:
        raise CallerError("Specify the directory of the root CA with --ca-dir DIR.")
    return ca_dir


def parse_lifetime(text: str) -> int:
    """Convert the value of --lifetime to milliseconds, or raise `CallerError`."""
    return parse_duration_ms(text, "--lifetime", min_ms=MIN_LIFETIME_MS)


def _warnings(directory: IssuerDirectory) -> list[str]:
    warning = directory.expiry_warning(dt.datetime.now(dt.UTC))
    return [f"warning: {warning}"] if warning else []
