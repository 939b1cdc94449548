"""Bring /etc/acp/epochs.json up to date with the sidecar's epochs. acp-epochs.service runs this program as root."""

import sys

import typer

from replication.cli.common.installed_host import publish_epochs
from replication.cli.common.main import exit_code, format_error
from replication.cli.common.output import note
from replication.errors import ReplicationError

try:
    publish_epochs()
except typer.Exit as failure:  # The child process has reported its error.
    sys.exit(failure.exit_code)
except ReplicationError as error:
    note(*format_error(error))
    sys.exit(exit_code(error))
