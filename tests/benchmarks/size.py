"""Lines of code by package: without blank lines, comments, docstrings and generated code.

Tokens per line are printed beside them, so that denser code cannot pass for less code.
"""

from __future__ import annotations

import ast
import sys
import tokenize
from collections import Counter
from io import StringIO
from pathlib import Path

PRODUCT = Path(__file__).parents[2] / "src" / "replication"


def measure(source: str) -> tuple[int, int]:
    """The number of lines that hold code, and of the tokens on them."""
    docstrings = {
        node.lineno
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)
    }
    tokens = [
        token
        for token in tokenize.generate_tokens(StringIO(source).readline)
        if token.string.strip() and token.type != tokenize.COMMENT and token.start[0] not in docstrings
    ]
    return len({line for token in tokens for line in range(token.start[0], token.end[0] + 1)}), len(tokens)


def main(root: Path) -> None:
    lines, tokens = Counter[str](), Counter[str]()
    for path in root.rglob("*.py"):
        part = path.relative_to(root).parts[0]
        if part != "v1":
            line_count, token_count = measure(path.read_text(encoding="utf-8"))
            for name in (part, "total"):
                lines[name] += line_count
                tokens[name] += token_count
    print(f"{'':<14}{'lines':>7}  tokens a line")
    for name, count in reversed(lines.most_common()):
        print(f"{name:<14}{count:>7,}  {tokens[name] / count:.2f}")


if __name__ == "__main__":
    main(Path(sys.argv[1]) if sys.argv[1:] else PRODUCT)
