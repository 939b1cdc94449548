"""The `[model]` table of a monitor file."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ModelSettings:
    """The local models of the `models` profile."""

    embedding: str = "Xenova/all-MiniLM-L6-v2"
    """The sentence embedding model: a repository on the Hugging Face Hub, or the path of a directory."""
    classifier: str | None = None
    """An optional prompt injection classifier: a repository on the Hugging Face Hub, or the path of a directory."""
