"""The private machine itself. A command in the wrong network would make the tests of containment meaningless."""

from __future__ import annotations

from tests.support.namespaces import Machine

SHOW_NETWORK = ("readlink", "/proc/self/ns/net")


def test_command_while_remote_sockets_open_runs_in_the_machines_network(machine: Machine) -> None:
    network = machine.output(*SHOW_NETWORK)
    for _ in range(50):
        with machine.start(*SHOW_NETWORK) as command:
            while command.poll() is None:
                machine.socket(is_remote=True).close()
            assert command.communicate()[0] == network
