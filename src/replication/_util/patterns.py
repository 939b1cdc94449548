"""The replacement for possessive groups in regular expressions.

Python matches a possessive group wrongly before 3.11.5 (CPython gh-106052), so the project uses atomic groups. A
possessive quantifier on one character or one character class is matched correctly.
"""

from __future__ import annotations


def atomic_repeat(pattern: str) -> str:
    """Return a pattern that matches `pattern` zero or more times, and never backtracks into those matches.

    Until an atomic group ends, the engine keeps about 100 bytes for each repetition in it. The inner group releases
    that memory in batches, so that a hostile text cannot take many times its own size.
    """
    return f"(?>(?>(?:{pattern}){{1,256}})*)"
