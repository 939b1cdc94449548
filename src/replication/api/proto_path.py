"""`python -m replication.api.proto_path` prints the include directory of the API's `.proto` files."""

from __future__ import annotations

from pathlib import Path

if __name__ == "__main__":
    package = Path(__file__).resolve().parents[1]
    # A wheel has a copy of the repository's directory, and a development install runs from the repository itself.
    print(package / "proto" if (package / "proto").is_dir() else package.parents[1] / "proto")
