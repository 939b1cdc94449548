"""Small text models that run in ONNX Runtime. This module needs the `models` extra."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Final

import numpy as np
import onnxruntime
from numpy.typing import NDArray
from tokenizers import Tokenizer, Truncation

Vector = NDArray[np.float32]

MAX_CACHED_TEXTS: Final = 20_000

_WEIGHT_FILES: Final = ("onnx/model_quantized.onnx", "onnx/model.onnx", "model_quantized.onnx", "model.onnx")


class ModelFiles:
    """The files of a model in a directory, or in a repository on the Hugging Face Hub.

    A file that is already in the Hub's local cache is used without a network request.

    Args:
        source: The path of a directory, or a repository as "owner/name" or "owner/name@revision".
    """

    def __init__(self, source: str) -> None:
        self._source = source

    def find(self, names: Sequence[str]) -> Path:
        """Return the first of these files that the model has, or raise `OSError`."""
        directory = Path(self._source).expanduser()
        if self._source.startswith(("/", "~")):
            path = next((directory / name for name in names if (directory / name).is_file()), None)
        else:
            path = self._from_hub(names, is_offline=True) or self._from_hub(names, is_offline=False)
        if path is None:
            raise FileNotFoundError(f"found none of {', '.join(names)}")
        return path

    def _from_hub(self, names: Sequence[str], *, is_offline: bool) -> Path | None:
        from huggingface_hub import hf_hub_download
        from huggingface_hub.errors import EntryNotFoundError, LocalEntryNotFoundError

        repository, _, revision = self._source.partition("@")
        for name in names:
            try:
                return Path(hf_hub_download(repository, name, revision=revision or None, local_files_only=is_offline))
            except LocalEntryNotFoundError:
                if not is_offline:
                    raise
            except EntryNotFoundError:
                continue
        return None


class _TextModel:
    """A tokenizer and a transformer that runs on one thread.

    Each text runs alone. In a batch, the output of a quantized model would depend on the other texts.
    """

    def __init__(self, files: ModelFiles, max_tokens: int) -> None:
        self._tokenizer = Tokenizer.from_file(str(files.find(["tokenizer.json"]))).compile()
        self._truncation = Truncation(max_tokens)
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        options.inter_op_num_threads = 1
        weights = str(files.find(_WEIGHT_FILES))
        self._session = onnxruntime.InferenceSession(weights, options, providers=["CPUExecutionProvider"])
        self._inputs = [model_input.name for model_input in self._session.get_inputs()]

    def run(self, text: str) -> Vector:
        encoding = self._tokenizer.encode(text, encode_special_tokens=True, padding=None, truncation=self._truncation)
        ids = np.array([encoding.ids], dtype=np.int64)
        feed = {"input_ids": ids, "attention_mask": np.ones_like(ids), "token_type_ids": np.zeros_like(ids)}
        output: Vector = self._session.run(None, {name: feed[name] for name in self._inputs})[0][0]
        return output


class Embedder:
    """A sentence embedding model with mean pooling (Reimers and Gurevych, 2019).

    Attributes:
        embed: A function that returns the unit vector of a text.
    """

    def __init__(self, source: str) -> None:
        self._model = _TextModel(ModelFiles(source), max_tokens=128)
        self.embed = lru_cache(MAX_CACHED_TEXTS)(self._embed)

    def _embed(self, text: str) -> Vector:
        output = self._model.run(text)
        vector = output.mean(axis=0) if output.ndim == 2 else output
        unit: Vector = vector / np.linalg.norm(vector)
        return unit


class Classifier:
    """A sequence classifier, such as a trained prompt injection detector.

    Attributes:
        score: A function that returns the probability of `label` for a text.

    Raises:
        ValueError: The model has no such label.
    """

    def __init__(self, source: str, label: str) -> None:
        files = ModelFiles(source)
        labels = json.loads(files.find(["config.json"]).read_text(encoding="utf-8")).get("id2label", {})
        indexes = {name: int(index) for index, name in labels.items()}
        if label not in indexes:
            raise ValueError(f"it has no label {label!r}; set model.classifier_label to one of {sorted(indexes)}")
        self._index = indexes[label]
        self._model = _TextModel(files, max_tokens=512)
        self.score = lru_cache(MAX_CACHED_TEXTS)(self._score)
        self.score("")  # A model of the wrong kind fails now, and not on the first call.

    def _score(self, text: str) -> float:
        logits = self._model.run(text)
        if logits.ndim != 1:
            raise ValueError("it is not a sequence classifier")
        weights = np.exp(logits - logits.max())
        return float(weights[self._index] / weights.sum())


def fit_probe(positives: Sequence[Vector], negatives: Sequence[Vector]) -> tuple[Vector, float]:
    """Fit a linear probe by ridge regression. Return weights and a bias that score positives near 1, others near 0."""
    examples = np.array([*positives, *negatives])
    targets = np.array([1.0] * len(positives) + [0.0] * len(negatives))
    center = examples.mean(axis=0)
    centered = examples - center
    duals = np.linalg.solve(centered @ centered.T + 0.5 * np.eye(len(examples)), targets - targets.mean())
    weights: Vector = (centered.T @ duals).astype(np.float32)
    return weights, float(targets.mean() - center @ weights)
