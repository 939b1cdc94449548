"""Lines of code by package: without blank lines, comments, docstrings and generated code.

Tokens per line are printed beside them, so that denser code cannot pass for less code. So are the lines of docstrings
below constants and fields, which many other counters take for code.
"""

from __future__ import annotations

import ast
import sys
import tokenize
from collections import Counter, defaultdict
from io import StringIO
from pathlib import Path

PRODUCT = Path(__file__).parents[2] / "src" / "replication"


def measure(source: str) -> Counter[str]:
    """The `lines` that hold code, the `tokens` on them, and the lines of docstrings of `constants`."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {
        node.lineno: (node.end_lineno or node.lineno) - node.lineno + 1
        for node in nodes
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)
    }
    scopes = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
    leading = {node.body[0].lineno for node in nodes if isinstance(node, scopes) and node.body}
    tokens = [
        token
        for token in tokenize.generate_tokens(StringIO(source).readline)
        if token.string.strip() and token.type != tokenize.COMMENT and token.start[0] not in docstrings
    ]
    return Counter(
        lines=len({line for token in tokens for line in range(token.start[0], token.end[0] + 1)}),
        tokens=len(tokens),
        constants=sum(length for line, length in docstrings.items() if line not in leading),
    )


def main(root: Path) -> None:
    parts: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for path in sorted(root.rglob("*.py")):
        if (part := path.relative_to(root).parts[0]) != "v1":
            parts[part] += measure(path.read_text(encoding="utf-8"))
    parts["total"] = sum(parts.values(), Counter())
    print(f"{'':<14}{'lines':>7}  tokens a line  with docstrings of constants")
    for name, size in parts.items():
        lines = size["lines"]
        print(f"{name:<14}{lines:>7,}{size['tokens'] / max(lines, 1):>15.2f}{lines + size['constants']:>30,}")


if __name__ == "__main__":
    main(Path(sys.argv[1]) if sys.argv[1:] else PRODUCT)
