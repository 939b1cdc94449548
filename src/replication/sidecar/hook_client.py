"""The program that a coding agent runs before each tool call: `hook_client.py [OPTION] CLIENT ADDRESS [TOKEN_FILE]`.

It sends the hook event on stdin to the sidecar, together with the resolved paths of the call. It exits with
`PERMITTED_EXIT_CODE` if the sidecar permits the call, and otherwise writes the reason to stderr.

Unless the option is `--no-transcript`, the program first sends the lines of the session's files that the sidecar lacks.

The program starts once for every tool call, so it runs with `python -I -S` and imports only modules that are built
into the interpreter. The `json`, `socket` and `signal` modules would more than double its start-up time.
"""

import _json
import _signal  # type: ignore[import-not-found]  # has no stubs
import _socket
import errno
import os
import stat
import sys
import time

PERMITTED_EXIT_CODE = 42
"""The only exit code that lets the tool run. It is not 0, which an empty or truncated program would also return."""

PERMITTED_BODY = b'{"permitted":true}'
DEADLINE_SECONDS = 20
PATH_ARGUMENTS = ("file_path", "notebook_path", "dir_path", "path")
MAX_RESPONSE_BYTES = 65536
MAX_LINKS = 40
MAX_NAME_BYTES = 255

MAX_SOCKET_PATH_BYTES = 103
"""The longest path that every system accepts as the address of a socket. Only Linux can reach a longer one."""

NO_TRANSCRIPT = "--no-transcript"
CHUNK_BYTES = 4 * 2**20
MAX_SUB_AGENT_FILES = 8
POLL_SECONDS = 0.01

LAG_SECONDS = 2
"""How long the program waits until the session's files contain the call. Claude Code writes them every 0.1 seconds."""

UPLOAD_SECONDS = 4
"""The time after which the program sends no more lines. The call then has no transcript, and the next continues."""

VIRTUAL_DIRECTORIES = ("/proc", "/dev/fd", "/.vol")
"""The directories whose entries stand for other files, which can depend on the process that opens them."""


class _UnresolvedError(Exception):
    """The hook cannot tell which file a path would open in the agent's process."""


class _JsonOptions:
    """The options that the C scanner of the `json` module reads."""

    strict = True
    object_hook = None
    object_pairs_hook = None
    parse_float = str
    parse_int = str
    parse_constant = str


def _parse_object(text: str) -> dict[str, object]:
    try:
        value, end = _json.make_scanner(_JsonOptions)(text, 0)  # type: ignore[arg-type]  # duck-typed
    except (StopIteration, SystemError, ValueError):
        raise ValueError("expected a JSON object") from None
    if end != len(text) or not isinstance(value, dict):
        raise ValueError("expected a JSON object")
    return value


def _link_target(path: str) -> str | None:
    """Return the target of a symbolic link, or None if the path is another kind of file or does not exist."""
    if path.lower() in VIRTUAL_DIRECTORIES:
        raise _UnresolvedError(f"it leads through {path}")
    try:
        metadata = os.lstat(path)
        if not stat.S_ISLNK(metadata.st_mode):
            return None
        # Links that the kernel generates have no size. This finds a proc file system that is mounted elsewhere.
        if not metadata.st_size and not path.startswith("/sys/"):
            raise _UnresolvedError("it leads through a virtual file system")
        return os.readlink(path)  # noqa: PTH115
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        if error.errno == errno.ENAMETOOLONG and _has_impossible_name(os.fsencode(path)):
            return None
        raise _UnresolvedError(error.strerror) from None


def _has_impossible_name(path: bytes) -> bool:
    """Return whether only a name in a path is too long. If the whole path is, a link can still lead to the file."""
    return len(path) < os.pathconf("/", "PC_PATH_MAX") and max(map(len, path.split(b"/"))) > MAX_NAME_BYTES


def _resolve(path: str) -> str:
    """Return a path as an absolute path without `..` and symbolic links. The file does not have to exist.

    `os.path.realpath` would leave the rest of the path unresolved after any error, such as a name that is too long.
    """
    remaining = (path if path.startswith("/") else f"{os.getcwd()}/{path}").split("/")[::-1]  # noqa: PTH109
    resolved = ""
    links = 0
    while remaining:
        name = remaining.pop()
        if name in ("", "."):
            continue
        if name == "..":
            resolved = resolved.rpartition("/")[0]
        elif (target := _link_target(f"{resolved}/{name}")) is None:
            resolved = f"{resolved}/{name}"
        else:
            links += 1
            if links > MAX_LINKS:
                raise _UnresolvedError("it has too many symbolic links")
            remaining += reversed(target.split("/"))
            resolved = "" if target.startswith("/") else resolved
    return resolved or "/"


def _locations(client: str, event: dict[str, object]) -> str:
    """Return the JSON members with the paths of an event, which only this process can resolve as the agent would."""
    cwd = event.get("cwd")
    if not isinstance(cwd, str):
        raise ValueError("the hook event has no cwd")
    # Claude Code starts hooks in a directory that the model can change. The others start them in the project.
    project = os.environ["CLAUDE_PROJECT_DIR"] if client == "claude-code" else "."
    arguments = event.get("tool_input")
    values = [arguments.get(name) for name in PATH_ARGUMENTS] if isinstance(arguments, dict) else []
    paths = [os.path.join(cwd, value) for value in values if isinstance(value, str)]  # noqa: PTH118
    project_json, *paths_json = (_json.encode_basestring_ascii(_resolve(path)) for path in (project, cwd, *paths))
    return f'"project":{project_json},"paths":[{",".join(paths_json)}]'


def _connect_unix(path: str) -> _socket.socket:
    connection = _socket.socket(_socket.AF_UNIX)
    if len(os.fsencode(path)) <= MAX_SOCKET_PATH_BYTES:
        connection.connect(path)
        return connection
    descriptor = os.open(path, os.O_PATH)
    try:
        connection.connect(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)
    return connection


def _connect(address: str) -> _socket.socket:
    if address.startswith("unix:"):
        return _connect_unix(address.removeprefix("unix:"))
    host, _, port = address.rpartition(":")
    connection = _socket.socket(_socket.AF_INET6 if host.startswith("[") else _socket.AF_INET)
    connection.connect((host.strip("[]"), int(port)))
    return connection


def _post(path: str, address: str, token: str, body: bytes) -> tuple[bytes, bytes]:
    """Return the start of the status line and the body of the sidecar's response."""
    headers = [f"POST /v1/hooks/{path} HTTP/1.0", "Host: localhost", "Content-Type: application/json"]
    headers += [f"Content-Length: {len(body)}", *([f"Authorization: Bearer {token}"] if token else [])]
    connection = _connect(address)
    response = b""
    try:
        connection.sendall("\r\n".join([*headers, "", ""]).encode() + body)
    except (BrokenPipeError, ConnectionResetError):
        response = connection.recv(MAX_RESPONSE_BYTES)  # The sidecar refuses some requests before it reads the body.
    else:
        while len(response) < MAX_RESPONSE_BYTES and (data := connection.recv(MAX_RESPONSE_BYTES)):
            response += data
    head, _, content = response.partition(b"\r\n\r\n")
    return head[:13], content


def _session_files(client: str, event: dict[str, object]) -> list[str]:
    """Return the file that the event names, followed by the files of the sub-agents that may have made the call."""
    path = str(event["transcript_path"])
    if client == "claude-code" and event.get("agent_id"):
        return [path, f"{path.removesuffix('.jsonl')}/subagents/agent-{event['agent_id']}.jsonl"]
    if client != "gemini-cli":
        return [path]
    try:  # Gemini CLI does not report which agent makes a call.
        with os.scandir(f"{path.rpartition('/')[0]}/{event['session_id']}") as entries:
            files = sorted((entry.stat().st_mtime, entry.path) for entry in entries if entry.name.endswith(".jsonl"))
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        files = []
    return [path, *(name for _, name in files[-MAX_SUB_AGENT_FILES:])]


def _read(path: str, offset: int, size: int) -> bytes | None:
    """Return a part of a regular file, or None if there is no such file. A pipe cannot stall the program."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
        try:
            return os.pread(descriptor, size, offset) if stat.S_ISREG(os.fstat(descriptor).st_mode) else None
        finally:
            os.close(descriptor)
    except TimeoutError:
        raise
    except (OSError, ValueError):
        return None


class _Uploader:
    """Sends the new lines of a session's files to the sidecar, which remembers how far it has read each file."""

    def __init__(self, client: str, address: str, token: str, event: dict[str, object]) -> None:
        self._client = client
        self._address = address
        self._token = token
        self._event = event
        self._states: dict[str, dict[str, object]] = {}
        self._is_current = False
        self._started = time.monotonic()

    def upload(self) -> bool:
        """Send lines until the sidecar has the record of this call, and return whether it can have a transcript."""
        if not self._event.get("transcript_path"):
            return False
        try:
            while True:
                were_read = [self._upload_file(path) for path in _session_files(self._client, self._event)]
                if self._is_current or time.monotonic() > self._started + LAG_SECONDS:
                    return all(were_read)
                time.sleep(POLL_SECONDS)
        except (ValueError, LookupError):  # The sidecar has refused the lines. Its decision on the call follows.
            return False

    def _upload_file(self, path: str) -> bool:
        state = self._states.get(path) or self._send(path, "", b"")
        while not state["is_full"]:
            if time.monotonic() > self._started + UPLOAD_SECONDS:
                return False
            offset = int(str(state["offset"]))
            tail = bytes.fromhex(str(state["tail"]))
            data = _read(path, offset - len(tail), len(tail) + CHUNK_BYTES)
            if data is None:
                return False
            if not data.startswith(tail):
                state = self._send(path, f"&offset={offset}&restart=true", b"")
            elif b"\n" in (lines := data[len(tail) :]) or len(lines) == CHUNK_BYTES:
                state = self._send(path, f"&offset={offset}", lines)
            else:
                break
        return True

    def _send(self, path: str, position: str, lines: bytes) -> dict[str, object]:
        call = self._event.get("tool_name" if self._client == "gemini-cli" else "tool_use_id")
        fields = {"session": self._event["session_id"], "file": path, "call": call}
        query = "&".join(f"{name}=%{os.fsencode(str(value)).hex('%')}" for name, value in fields.items())
        _, content = _post(f"{self._client}/transcript?{query}{position}", self._address, self._token, lines)
        self._states[path] = _parse_object(content.decode().strip())
        self._is_current = self._states[path]["is_current"] is True
        return self._states[path]


def _refusal(client: str, address: str, token_file: str = "", *, sends_transcript: bool) -> str | None:
    """Return why the tool must not run, or None if the sidecar permits the call."""
    token = ""
    if token_file:
        with open(token_file, encoding="ascii") as file:  # noqa: PTH123
            token = file.read().strip()
    event_text = sys.stdin.buffer.read().decode().strip()
    event = _parse_object(event_text)
    has_transcript = sends_transcript and _Uploader(client, address, token, event).upload()
    body = f'{{{_locations(client, event)},"has_transcript":{str(has_transcript).lower()},"event":{event_text}}}'
    status, content = _post(client, address, token, body.encode())
    if status in (b"HTTP/1.0 200 ", b"HTTP/1.1 200 ") and content == PERMITTED_BODY:
        return None
    return str(_parse_object(content.decode().strip())["message"])


def _time_out(*_arguments: object) -> None:
    raise TimeoutError(f"no response within {DEADLINE_SECONDS} s")


def main() -> int:
    """Request a permit for the hook event on stdin, and return the exit code."""
    _signal.signal(_signal.SIGALRM, _time_out)
    _signal.alarm(DEADLINE_SECONDS)
    arguments = [argument for argument in sys.argv[1:] if argument != NO_TRANSCRIPT]
    try:
        refusal = _refusal(*arguments, sends_transcript=NO_TRANSCRIPT not in sys.argv)
    except _UnresolvedError as error:
        refusal = f"A path of the call or its working directory cannot be resolved: {error}. Use the file's real path."
    except (OSError, ValueError, LookupError, RecursionError) as error:
        refusal = (
            f"No decision is available from the sidecar at {arguments[1]} ({type(error).__name__}: {error}). "
            "This is not a denial. Ask the user to check that `acp sidecar` is running."
        )
    if refusal is None:
        return PERMITTED_EXIT_CODE
    sys.stderr.write(f"{refusal}\n")
    return 1


if __name__ == "__main__":
    os._exit(main())  # Skips the interpreter's cleanup. stderr is line-buffered.
