"""The child process in which the console verifies an audit log export.

Standard input has the genesis file in base64 on the first line, the known epochs on the second, and then the export.
Standard output gets one JSON object: an `ExportReport` under `report`, the reason why the export is invalid under
`problem`, or the reason why this release cannot verify it under `error`.
"""

from __future__ import annotations

import os
import sys
from base64 import b64decode
from contextlib import suppress

import msgspec

from replication.errors import OperatorError, VerificationError
from replication.protocol.schema.genesis import parse_genesis
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.export import verify_export

NICENESS = 10
"""The reduction of the process's priority, so that a node on the same host stays responsive."""


def main() -> None:
    """Verify the export on standard input, and write the result to standard output."""
    with suppress(PermissionError):  # The console's systemd unit forbids it.
        os.nice(NICENESS)
    genesis = parse_genesis(b64decode(sys.stdin.buffer.readline()))
    result: dict[str, object]
    try:
        known = EpochChain.read(sys.stdin.buffer.readline(), genesis)
        result = {"report": verify_export(sys.stdin.buffer, genesis, known)}
    except (VerificationError, OperatorError) as error:
        key = "problem" if isinstance(error, VerificationError) else "error"
        result = {key: str(error)[:1000].encode(errors="replace").decode()}
    sys.stdout.buffer.write(msgspec.json.encode(result))


if __name__ == "__main__":
    main()
