"""The program that a coding agent runs before each tool call: `hook_client.py CLIENT ADDRESS [TOKEN_FILE]`.

It sends the hook event on stdin to the sidecar, together with the resolved paths of the call. It exits with
`PERMITTED_EXIT_CODE` if the sidecar permits the call, and otherwise writes the reason to stderr.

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

PERMITTED_EXIT_CODE = 42
"""The only exit code that lets the tool run. It is not 0, which an empty or truncated program would also return."""

SANDBOX_SCRIPT = "/run/acp/hook.py"
"""The path at which `acp run` gives Claude Code a copy of this program. Outside a sandbox, no such file exists."""

PERMITTED_BODY = b'{"permitted":true}'
DEADLINE_SECONDS = 20
PATH_ARGUMENTS = ("file_path", "notebook_path", "dir_path", "path")
MAX_RESPONSE_BYTES = 65536
MAX_LINKS = 40
MAX_NAME_BYTES = 255

MAX_SOCKET_PATH_BYTES = 103
"""The longest path that every system accepts as the address of a socket. Only Linux can reach a longer one."""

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
    """Return whether a file cannot exist, because one component of its path is too long.

    The result is False if the whole path is too long, because a link can still lead to such a file.
    """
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


def _resolve_argument(path: str, cwd: str) -> str:
    """Return the file that an argument names. Voters accept a `..` only in an argument that was resolved here."""
    joined = os.path.join(cwd, path)  # noqa: PTH118
    resolved = _resolve(joined)
    if ".." in path.strip().split("/"):
        # Some tools expand the start of a path, or remove `..` before the kernel follows the links.
        may_be_expanded = path != path.strip() or path.lower().startswith(("~", "@", "$", "file:"))
        if may_be_expanded or _resolve(os.path.normpath(joined)) != resolved:
            raise _UnresolvedError("tools differ in where its `..` leads")
    return resolved


def _locations(client: str, event: dict[str, object]) -> str:
    """Return the JSON members with the paths of an event, which only this process can resolve as the agent would."""
    cwd = event.get("cwd")
    if not isinstance(cwd, str):
        raise ValueError("the hook event has no cwd")
    # Claude Code starts hooks in a directory that the model can change. The others start them in the project.
    project = os.environ["CLAUDE_PROJECT_DIR"] if client == "claude-code" else "."
    arguments = event.get("tool_input")
    quote = _json.encode_basestring_ascii
    paths = [
        f"{quote(name)}:{quote(_resolve_argument(value, cwd))}"
        for name, value in (arguments.items() if isinstance(arguments, dict) else ())
        if name in PATH_ARGUMENTS and isinstance(value, str)
    ]
    return f'"project":{quote(_resolve(project))},"cwd":{quote(_resolve(cwd))},"paths":{{{",".join(paths)}}}'


def _connect_unix(path: str) -> _socket.socket:
    connection = _socket.socket(_socket.AF_UNIX)
    if len(os.fsencode(path)) <= MAX_SOCKET_PATH_BYTES:
        connection.connect(path)
        return connection
    descriptor = os.open(path, getattr(os, "O_PATH", 0o10000000))  # Some builds of Python lack the constant.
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


def _post(client: str, address: str, token: str, body: bytes) -> tuple[bytes, bytes]:
    """Return the start of the status line and the body of the sidecar's response."""
    headers = [f"POST /v1/hooks/{client} HTTP/1.0", "Host: localhost", "Content-Type: application/json"]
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


def _refusal(client: str, address: str, token_file: str = "") -> str | None:
    """Return why the tool must not run, or None if the sidecar permits the call."""
    token = ""
    if token_file:
        with open(token_file, encoding="ascii") as file:  # noqa: PTH123
            token = file.read().strip()
    event_text = sys.stdin.buffer.read().decode().strip()
    event = _parse_object(event_text)
    body = f'{{{_locations(client, event)},"event":{event_text}}}'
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
    arguments = sys.argv[1:]
    # A hook in the project's settings cannot reach its sidecar from a sandbox, where that copy judges the call.
    if arguments[:1] == ["claude-code"] and sys.argv[0] != SANDBOX_SCRIPT and os.access(SANDBOX_SCRIPT, os.F_OK):
        return PERMITTED_EXIT_CODE
    try:
        refusal = _refusal(*arguments)
    except _UnresolvedError as error:
        refusal = f"A path of the call or its working directory cannot be resolved: {error}. Use the file's real path."
    except (OSError, ValueError, LookupError, RecursionError) as error:
        refusal = (
            f"No decision is available from the sidecar at {arguments[1]} ({type(error).__name__}: {error}). "
            "This is not a denial. Ask the user to check that `acp dev` or `acp sidecar` is running."
        )
    if refusal is None:
        return PERMITTED_EXIT_CODE
    sys.stderr.write(f"{refusal}\n")
    return 1


if __name__ == "__main__":
    os._exit(main())  # Skips the interpreter's cleanup. stderr is line-buffered.
