"""The `[model]` table of a monitor file."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from replication._util.toml import reject_setting

_SOURCE: Final = re.compile(r"[/~][^\0]*|\w[\w.-]*/[\w.-]+(@[\w./-]+)?")


@dataclass(frozen=True, slots=True)
class ModelSettings:
    """The `[model]` table of a monitor file: the local models of the `models` profile.

    A model is the absolute path of a directory, or a repository on the Hugging Face Hub as "owner/name" or
    "owner/name@revision". It needs `tokenizer.json`, and `model_quantized.onnx` or `model.onnx` at its top level or in
    `onnx/`.
    """

    embedding: str = "Xenova/all-MiniLM-L6-v2"
    """The sentence embedding model of the `attribution` check."""
    attribution_threshold: float = 0.75
    """The score from which `attribution` sends a call to review (0 to 2). The default suits the default model."""
    classifier: str | None = None
    """A trained prompt injection classifier, which adds the `classifier` check. It also needs `config.json`."""
    classifier_label: str = "INJECTION"
    """The label, from `id2label` in the classifier's `config.json`, that marks an injection."""
    classifier_threshold: float = 0.9
    """The probability of that label from which `classifier` sends a call to review (0 to 1)."""

    def __post_init__(self) -> None:
        for key, source in ("embedding", self.embedding), ("classifier", self.classifier):
            if source is not None and _SOURCE.fullmatch(source) is None:
                reject_setting(key, source, 'it must be an absolute path, "owner/name" or "owner/name@revision"')
        for key, maximum in ("attribution_threshold", 2), ("classifier_threshold", 1):
            if not 0 <= getattr(self, key) <= maximum:
                reject_setting(key, getattr(self, key), f"it must be a number from 0 to {maximum}")
        for key in "classifier_label", "classifier_threshold":
            if self.classifier is None and getattr(self, key) != self.__dataclass_fields__[key].default:
                reject_setting(key, getattr(self, key), "it applies only with a classifier")
