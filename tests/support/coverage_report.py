"""Combine the data of `make coverage`, print the coverage of each package, and write the annotated source as HTML."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from pathlib import Path

from coverage import Coverage


def package_of(file: str) -> str:
    """Return the package in whose row a source file counts: one of the cluster's, the client or the harness."""
    _, root, *directories, _ = Path(file).parts
    return ".".join([root, *directories[:1]]) if root == "replication" else root


def main() -> None:
    coverage = Coverage()
    coverage.combine(strict=True)
    coverage.save()
    directory = Path(coverage.get_data().base_filename()).parent
    coverage.html_report(directory=str(directory / "html"))
    coverage.json_report(outfile=str(directory / "coverage.json"))

    totals = defaultdict[str, Counter[str]](Counter)
    for file, report in json.loads((directory / "coverage.json").read_bytes())["files"].items():
        for name in ("covered_lines", "num_statements", "covered_branches", "num_branches"):
            totals[package_of(file)][name] += report["summary"][name]
    for package, total in sorted(totals.items()):
        if total["num_branches"]:
            branches = total["covered_branches"] / total["num_branches"]
            statements = total["covered_lines"] / total["num_statements"]
            print(f"COVERAGE: {package:<22} {branches:6.1%} of branches, {statements:6.1%} of statements")
    print(f"COVERAGE: {directory / 'html/index.html'} shows each line.")


if __name__ == "__main__":
    main()
