"""Runs `acp service issue` without its limit on renewals, which a shifted clock does not refill."""

from __future__ import annotations

import sys
from unittest.mock import patch

from replication.admin.issuer import admission
from replication.cli.common.main import main

if __name__ == "__main__":
    with patch.object(admission, "CERTIFICATE_BURST", 1000):
        sys.exit(main(["service", "issue", *sys.argv[1:]]))
