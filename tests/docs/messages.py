"""Print the sentences in the source code's string literals, so that Vale can check error and log messages too."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

SOURCE = Path(__file__).parents[2] / "src"
MINIMUM_WORDS = 3


def messages(path: Path) -> Iterator[str]:
    """Yield each string literal of a module that is long enough to be prose. Vale reads the docstrings by itself."""
    nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            words = node.value.split()
            if len(words) >= MINIMUM_WORDS:
                yield " ".join(words)


if __name__ == "__main__":
    for module in sorted(SOURCE.rglob("*.py")):
        for message in messages(module):
            print(message, end="\n\n")
