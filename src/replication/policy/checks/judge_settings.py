"""The `[judge]` table of a policy file."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from pathlib import PurePath

from replication._util.toml import reject_setting, require_one_of
from replication.policy.urls import require_protected_url


class JudgeOutput(StrEnum):
    """The way in which the judge's model returns its typed answer."""

    TOOL = "tool"
    """A tool call, which most models support."""
    NATIVE = "native"
    """The provider's structured output with a JSON Schema."""
    PROMPTED = "prompted"
    """JSON text that the prompt asks for, for a model that supports neither of the others."""


@dataclass(frozen=True, slots=True)
class JudgeSettings:
    """The language model that judges each acting call. It needs the `judge` extra."""

    model: str
    """The model as Pydantic AI names it, `PROVIDER:MODEL`. Use `openai-chat:MODEL` for an OpenAI-compatible server."""
    base_url: str | None = None
    """The URL of the provider's API, if it is not the default. It must use HTTPS, except on a loopback address."""
    api_key_file: str | None = None
    """The absolute path of a file with the API key. By default, the provider's environment variable is used."""
    instructions: str = ""
    """Additional instructions, such as a description of what the agent is meant to do."""
    may_clear_origin: bool = False
    """Whether the judge may clear the findings of the origin check, which gives up that check's guarantee.

    By default, the judge can only send further calls to review. It never clears the findings of other checks.
    """
    timeout_seconds: float = 10.0
    """The time limit for one answer, in seconds (0.1 to 300). It must be below the node's `permits.timeout_seconds`."""
    max_input_characters: int = 200_000
    """The most text that the judge reads for one call (1,000 to 4,000,000). A call with more text goes to review."""
    output: JudgeOutput = JudgeOutput.TOOL
    """The way in which the model returns its answer: "tool", "native" or "prompted"."""

    def __post_init__(self) -> None:
        provider, _, name = self.model.partition(":")
        if not provider or not name:
            reject_setting("model", self.model, 'it must be "PROVIDER:MODEL", such as "openai-chat:llama3"')
        if self.base_url is not None:
            require_protected_url("base_url", self.base_url)
        if self.api_key_file is not None and not PurePath(self.api_key_file).is_absolute():
            # The value may be the key itself, so the message does not show it.
            reject_setting("api_key_file", "...", "it must be the absolute path of a file that holds the key")
        if not 0.1 <= self.timeout_seconds <= 300:
            reject_setting("timeout_seconds", self.timeout_seconds, "it must be a number from 0.1 to 300")
        if not 1000 <= self.max_input_characters <= 4_000_000:
            reject_setting("max_input_characters", self.max_input_characters, "it must be from 1000 to 4000000")
        require_one_of("output", self.output, tuple(JudgeOutput))
