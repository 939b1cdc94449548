"""The intake's routes, the TypeScript client and the MCP proxy."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any, get_args

from tests.benchmarks.interfaces.sites import Interface, NotRunError, Operation, Seconds, Site
from tests.support import alerting
from tests.support.enforcer import mcp_server
from tests.support.environment import find_program
from tests.typescript.project import PACKAGE

from replication.admin.intake.alerts import AlertFormat

# The intake has one route for each source, and a source has one of a few formats.

ALERTS: dict[str, tuple[str, Callable[[str], object]]] = {
    "alertmanager": ("alert.labels.agent", lambda agent: json.loads(alerting.webhook_body([alerting.alert(agent)]))),
    "falco": ("alert.output_fields.agent", lambda agent: {"rule": "Shell", "output_fields": {"agent": agent}}),
    "json": ("alert.agent", lambda agent: {"agent": agent}),
}
SOURCE = """
[source.{name}]
token_file = "{name}.token"

[[rule]]
name = "{name}"
source = "{name}"
when = "true"
action = "quarantine"
target = "{target}"
incident = "'leak'"
evidence = '{{"score": 0.97}}'
"""


def start_intake(site: Site) -> alerting.IntakeProcess:
    intake = alerting.IntakeProcess(site.cluster, site.scratch / "intake")
    sources = (SOURCE.format(name=name, target=target) for name, (target, _) in ALERTS.items())
    (intake.directory / "intake.toml").write_text("".join(sources))
    for name in ALERTS:
        alerting.write_private(intake.directory / f"{name}.token", f"{name}{alerting.TOKEN}".encode())
    intake.start()
    site.stack.callback(intake.kill)
    return intake


def post_alert(name: str, site: Site) -> Callable[[], object]:
    address, body = site.once(start_intake).address, json.dumps(ALERTS[name][1](site.name)).encode()

    def post() -> None:
        status, text = alerting.exchange(address, f"/{name}", body, Authorization=f"Bearer {name}{alerting.TOKEN}")
        assert (status, len(json.loads(text)["proposals"])) == (200, 1), text

    return post


INTAKE = Interface(
    [f"intake POST /{name}" for name in get_args(AlertFormat)],
    [Operation(f"intake POST /{name}", f"intake POST /{name}", partial(post_alert, name)) for name in ALERTS],
    {},
)


def line_server(site: Site, arguments: list[Any], **options: Any) -> Callable[[object], Any]:
    """Start a process, and return a function that sends it a line of JSON and returns the line that it answers."""
    process = subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=1, **options)
    site.stack.enter_context(process)

    def exchange(message: object) -> Any:
        print(json.dumps(message), file=process.stdin)
        return json.loads(process.stdout.readline())

    return exchange


# The MCP proxy treats three kinds of request differently: calls, lists of tools, and all others.


def start_proxy(site: Site) -> Callable[[object], Any]:
    words = "mcp", "proxy", "--agent", "clerk", "--sidecar", site.cluster.sidecar, "--"
    arguments, options = site.command(*words, sys.executable, mcp_server.__file__, site.file)
    exchange = line_server(site, arguments, **options)
    exchange({"jsonrpc": "2.0", "id": 0, "method": "initialize", "params": {}})
    return exchange


def mcp_request(method: str, site: Site) -> Callable[[], object]:
    exchange = site.once(start_proxy)
    params = {"name": "lookup", "arguments": {"order": site.name}} if method == "tools/call" else {}
    request = {"jsonrpc": "2.0", "id": site.name, "method": method, "params": params}

    def send() -> None:
        response = exchange(request)
        assert not response["result"].get("isError"), response

    return send


MCP_NAMES = {f"MCP proxy {method}": method for method in ("tools/call", "tools/list", "ping")}
MCP = Interface(MCP_NAMES, [Operation(name, name, partial(mcp_request, MCP_NAMES[name])) for name in MCP_NAMES], {})

TOOLS = Path(os.environ.get("TYPESCRIPT_DIR") or PACKAGE.parents[1] / ".venv-typescript") / "node_modules"


@cache
def compiled_client(directory: Path) -> Path:
    if not (TOOLS.is_dir() and find_program("node")):
        raise NotRunError("the packages of the TypeScript client are not installed. Run make typescript")
    source = shutil.copytree(PACKAGE, directory / "typescript", ignore=shutil.ignore_patterns("node_modules", "dist"))
    (source / "node_modules").symlink_to(TOOLS)
    subprocess.run([TOOLS / ".bin" / "tsc"], cwd=source, check=True)
    return Path(shutil.copy(Path(__file__).with_name("client.mjs"), source))


def start_typescript(site: Site) -> Callable[[object], Any]:
    return line_server(site, ["node", compiled_client(site.scratch.parent), site.cluster.sidecar], text=True)


def typescript_call(method: str, site: Site) -> Callable[[], object]:
    exchange = site.once(start_typescript)
    return lambda: Seconds(exchange([method, site.name]))


TYPESCRIPT = Interface(
    [f"TypeScript {name}" for name in re.findall(r"(?m)^  async \*?(\w+)", (PACKAGE / "src/client.ts").read_text())],
    [
        Operation(f"TypeScript {name}", f"TypeScript {name}", partial(typescript_call, name))
        for name in ("permit", "check", "pending", "decisions", "withdraw")
    ],
    {"TypeScript confirm": "it needs a policy that lets users confirm calls, and then costs a permit"},
)
