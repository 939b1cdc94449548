"""Helpers for the tests that follow the operator guides on systemd hosts."""

from __future__ import annotations

import contextlib
import json
import secrets
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from tests.engines.lab import Host, wait_until

CLONE: Final = "/usr/src/agent-consensus"
TOKEN: Final = r"acp1\.[\w-]+"
PROPOSAL: Final = r"prop-\d+"
WEB_CERTIFICATE: Final = "/etc/letsencrypt/live/console.example.com"


@contextlib.contextmanager
def shared_directory(host: Host) -> Iterator[str]:
    """Yield a new directory that all hosts can see."""
    directory = f"/share/systemd-{secrets.token_hex(4)}"
    host.run(f"mkdir {directory}")
    try:
        yield directory
    finally:
        host.run(f"rm -rf {directory}")


def clone(hosts: Sequence[Host], shared: str) -> None:
    """Give each host the same copy of the repository."""
    if not hosts[0].succeeds(f"test -d {shared}/source"):
        hosts[0].copy_source(f"{shared}/source")
    for host in hosts:
        host.run(f"rm -rf {CLONE}; cp -a {shared}/source {CLONE}")


def reuse_build(builder: Host, hosts: Sequence[Host], shared: str) -> None:
    """Share the release that one host has built, so that install.sh skips the slowest step on the other hosts."""
    release = builder.output("readlink /opt/acp")
    copy = f"{shared}/{release.rpartition('/')[2]}"
    builder.run(f"test -d {copy} || cp -a {release} {copy}", timeout=600)
    for host in hosts:
        host.run(f"mkdir -p /opt/acp-releases; ln -s {copy} {release}")


def get_web_certificate(host: Host, shared: str) -> None:
    """Give a host a certificate for the console, which only root can read. The phone then trusts no other."""
    host.run(
        f"umask 077; mkdir -p {WEB_CERTIFICATE}; cd {WEB_CERTIFICATE}; openssl req -x509 -newkey ec -nodes "
        "-pkeyopt ec_paramgen_curve:P-256 -subj /CN=console.example.com -keyout privkey.pem -out fullchain.pem; "
        f"cp fullchain.pem {shared}/web.crt"
    )


def pasting(tokens: str | Mapping[str, str]) -> dict[str, Any]:
    """Return the replacement with which the reader of a guide pastes a token, or each host's token, into `acp join`."""
    if isinstance(tokens, str):
        return {"acp join": f"echo {tokens} | acp join"}
    return {"acp join": {host: f"echo {token} | acp join" for host, token in tokens.items()}}


def voter_of(host: Host) -> str:
    """Return the name of a host's voter. The host `systemd-node-1` runs `node-1`."""
    return host.name.partition("-")[2]


def acp(host: Host, arguments: str) -> Any:
    """Run a command as root, and return its JSON output."""
    return json.loads(host.output(f"acp {arguments} --json"))


def wait_until_healthy(nodes: Sequence[Host]) -> None:
    """Wait until every node is ready, and reports that the cluster can spare a voter."""
    for node in nodes:
        wait_until(
            lambda node=node: acp(node, "node health --service ready") and acp(node, "status")["spare_faults"] == 1,  # type: ignore[misc]
            f"{node.name} reports a healthy cluster",
        )


def unit_property(host: Host, unit: str, name: str) -> str:
    return host.output(f"systemctl show --value --property {name} {unit}")


def inside_unit(host: Host, unit: str, script: str) -> str:
    """Return a command that runs a script with the user and the mounts of a running unit."""
    user = unit_property(host, unit, "User")
    enter = f"nsenter --target {unit_property(host, unit, 'MainPID')} --mount --wdns=/"
    return f"{enter} setpriv --reuid {user} --regid {user} --clear-groups sh -c {shlex.quote(script)}"
