"""Which addresses the egress proxy treats as public."""

from __future__ import annotations

import errno
import socket
import subprocess
import sys
from collections.abc import Callable
from ipaddress import IPv4Address
from typing import NoReturn

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.environment import require_programs

from replication.enforcer.sandbox.egress.addresses import is_public, parse_address

PRIVATE_IPV4 = """
    0.0.0.0 0.1.2.3 10.255.255.255 100.100.100.200 127.0.0.1 127.255.0.1 168.63.129.16 169.254.169.254 172.16.0.0
    172.31.255.255 192.0.0.192 192.168.1.1 198.19.0.1 224.0.0.251 240.0.0.1 255.255.255.255
"""
PRIVATE_IPV6 = """
    :: ::1 ::10.0.0.1 ::ffff:0:10.0.0.1 64:ff9b:1::a00:1 2001:0:b00:1::1 2002:a00:1::1 fd00:ec2::254 fe80::1 fe80::1%1
    fec0::1 ff0e::1
"""
PUBLIC_IPV4 = "9.255.255.255 11.0.0.0 100.128.0.0 172.15.255.255 172.32.0.0 223.255.255.254"


def forms(addresses: str) -> list[str]:
    return [prefix + address for address in addresses.split() for prefix in ("", "::ffff:", "64:ff9b::")]


def test_is_public_any_form_of_a_private_address_false() -> None:
    assert [text for text in (*forms(PRIVATE_IPV4), *PRIVATE_IPV6.split()) if is_public(parse_address(text))] == []


def test_is_public_any_form_of_a_public_address_true() -> None:
    assert [
        text for text in (*forms(PUBLIC_IPV4), "2001:200::1", "2a00::1") if not is_public(parse_address(text))
    ] == []


@given(st.ip_addresses())
def test_is_public_any_address_as_strict_as_python(address: IPv4Address) -> None:
    assert address.is_global or not is_public(address)


def test_is_public_kernel_cannot_be_asked_false(monkeypatch: pytest.MonkeyPatch) -> None:
    def no_socket(*_: object) -> NoReturn:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(socket, "socket", no_socket)
    assert not is_public(parse_address("11.0.0.1"))


@pytest.mark.external
def test_is_public_own_address_false(not_run: Callable[[str], NoReturn]) -> None:
    require_programs("ip", "unshare")
    network = """
        ip link set lo up; ip link add v0 type veth peer name v1; ip link set v0 up; ip link set v1 up
        ip address add 11.0.0.1/24 dev v0; ip address add 11.0.0.2/24 dev v0; ip address add 2a00::1/64 dev v0 nodad
        echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind; echo ready; exec "$@"
    """
    program = (
        "import sys; from replication.enforcer.sandbox.egress.addresses import *;"
        "print(*(text for text in sys.argv[1:] if is_public(parse_address(text))))"
    )
    own, others = [*forms("11.0.0.1 11.0.0.2"), "2a00::1"], ["11.0.0.3", "2a00::2"]
    result = subprocess.run(
        ["unshare", "-rn", "sh", "-ec", network, "sh", sys.executable, "-c", program, *own, *others],
        capture_output=True,
        text=True,
        check=False,
    )
    if not result.stdout:
        not_run(f"cannot create a network namespace: {result.stderr.strip()}")
    assert result.stdout.split() == ["ready", *others], result.stderr
