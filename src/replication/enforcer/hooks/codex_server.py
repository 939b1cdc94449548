"""A client for `codex app-server`, through which the hook installer reads and changes the configuration of Codex.

Codex skips a hook unless `config.toml` contains the hash of its definition. The server reports that hash, and it edits
`config.toml` without losing comments. The protocol is JSON-RPC with one message on each line.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, Final, Literal

from replication._util.version import VERSION
from replication.errors import OperatorError

TIMEOUT_SECONDS: Final = 60


class CodexServer:
    """A connection to a running `codex app-server`."""

    def __init__(self, requests: IO[bytes], responses: IO[bytes]) -> None:
        self._requests = requests
        self._responses = responses
        self._last_id = 0

    def call(self, method: str, parameters: Mapping[str, Any]) -> Any:
        """Send a request and return its result.

        Raises:
            OperatorError: Codex rejected the request or exited.
        """
        self._last_id += 1
        try:
            self._requests.write(
                f"{json.dumps({'id': self._last_id, 'method': method, 'params': parameters})}\n".encode()
            )
            messages = map(json.loads, self._responses)
            response = next(message for message in messages if message.get("id") == self._last_id)
        except (OSError, ValueError, StopIteration):
            response = {"error": {"message": "the program exited or timed out"}}
        if "error" in response:
            raise OperatorError(
                f"Codex failed to process {method}: {response['error'].get('message')}. "
                "Check that `codex` starts and is up to date, then run this command again."
            )
        return response["result"]

    def read_config(self, directory: Path) -> Any:
        """Return the configuration that applies in `directory`, from all files together."""
        return self.call("config/read", {"cwd": str(directory)})["config"]

    def write_config(self, key: str, value: Any, strategy: Literal["upsert", "replace"] = "upsert") -> None:
        """Merge `value` into a key of the user's `config.toml`, or replace the key's value. None removes the key."""
        self.call("config/value/write", {"keyPath": key, "value": value, "mergeStrategy": strategy})

    def pre_tool_hooks(self, directory: Path) -> list[dict[str, Any]]:
        """Return the pre-tool hooks that Codex finds in `directory`, including those that it does not trust."""
        (listing,) = self.call("hooks/list", {"cwds": [str(directory)]})["data"]
        return [hook for hook in listing["hooks"] if hook["eventName"] == "preToolUse"]


@contextmanager
def codex_server() -> Iterator[CodexServer]:
    """Run `codex app-server` while the context is active.

    Raises:
        OperatorError: Codex is not installed or does not start.
    """
    program = shutil.which("codex")
    if program is None:
        raise OperatorError(
            "The program `codex` was not found, and only Codex can mark a hook as trusted. Add it to PATH."
        )
    pipe = subprocess.PIPE
    with subprocess.Popen(  # noqa: S603
        [program, "app-server"], stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, bufsize=0
    ) as process:
        assert process.stdin and process.stdout  # noqa: S101, PT018
        watchdog = threading.Timer(TIMEOUT_SECONDS, process.terminate)
        watchdog.start()
        try:
            server = CodexServer(process.stdin, process.stdout)
            server.call("initialize", {"clientInfo": {"name": "acp", "version": VERSION}})
            yield server
        finally:
            watchdog.cancel()
            process.terminate()
