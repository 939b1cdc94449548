"""The entries of a policy file's `hosts` key."""

from __future__ import annotations

from collections.abc import Iterator

from replication._util.toml import reject_setting
from replication.protocol.schema.connections import Destination


def require_host_entry(entry: str) -> None:
    """Raise `ConfigError` unless an entry is a canonical `HOST:PORT` or `*.DOMAIN:PORT`."""
    wildcard = "*." if entry.startswith("*.") else ""
    try:
        destination = Destination.parse(entry.removeprefix(wildcard))
    except ValueError:
        reject_setting("hosts", entry, 'it must be a host and a port, such as "example.org:443" or "*.example.com:443"')
    if wildcard and not (destination.is_name and "." in destination.host):
        reject_setting("hosts", entry, 'a wildcard must precede a domain, as in "*.example.com:443"')
    if entry != f"{wildcard}{destination}":
        reject_setting("hosts", entry, f'write it as "{wildcard}{destination}"')


def entries_for(destination: Destination) -> Iterator[str]:
    """Yield the entries that would allow a destination, starting with the narrowest."""
    rest = str(destination)
    yield rest
    while rest := rest.partition(".")[2]:
        yield f"*.{rest}"
