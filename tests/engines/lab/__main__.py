"""Keep a lab running between test runs, and run commands on its hosts: `python -m tests.engines.lab --help`."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from tests.engines.lab import IMAGE, CommandError, Host, Lab, keeper
from tests.engines.lab.cache import Cache
from tests.engines.lab.commands import ROOT
from tests.engines.lab.machine import UnavailableError


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.engines.lab", description="Manage the kept engine lab.")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("prepare", help="Download what the lab needs.")
    up = commands.add_parser("up", help="Start the lab, or add engines to it.")
    up.add_argument("engine", nargs="?", choices=["systemd", "docker", "kubernetes"], default="kubernetes")
    commands.add_parser("down", help="Remove the lab.")
    commands.add_parser("status", help="List the hosts.")
    commands.add_parser("boot", help="Boot a new systemd host.").add_argument("host")
    commands.add_parser("destroy", help="Delete a host.").add_argument("host")
    image = commands.add_parser("image", help="Build the image from the working tree, and load it on the kubelets.")
    image.add_argument("tag", nargs="?", default=IMAGE)
    source = commands.add_parser("source", help="Replace a directory on a host with a copy of the working tree.")
    source.add_argument("host")
    source.add_argument("directory")
    run = commands.add_parser("run", help="Run a program on a host. The default is a shell.")
    run.add_argument("host")
    run.add_argument("program", nargs=argparse.REMAINDER)
    return parser.parse_args()


def find_host(lab: Lab, name: str) -> Host:
    hosts = lab.hosts()
    if name not in hosts:
        raise SystemExit(f"The lab has no host {name!r}. Its hosts are: {', '.join(hosts)}")
    return hosts[name]


def start(cache: Cache, engine: str) -> None:
    cache.prepare()
    lab = Lab.kept(cache) or Lab.start(cache, keep=True)
    if engine == "docker":
        lab.docker()
    elif engine == "kubernetes":
        lab.kubernetes()
    print("The lab is up. `make engines` uses it until you run `python -m tests.engines.lab down`.")


def stop(cache: Cache) -> None:
    if lab := Lab.kept(cache):
        lab.stop()
    if cache.labs.exists():
        keeper.remove_abandoned(cache)


def use(lab: Lab, arguments: argparse.Namespace) -> None:
    match arguments.command:
        case "status":
            for host in lab.hosts().values():
                print(f"{host.name:24} {host.address:12} {host.kind}")
        case "boot":
            print(lab.boot(arguments.host).address)
        case "destroy":
            find_host(lab, arguments.host).destroy()
        case "image":
            print(lab.build_image(arguments.tag))
        case "source":
            find_host(lab, arguments.host).copy_source(arguments.directory)
        case "run":
            terminal = {"TERM": os.environ.get("TERM", "dumb")}
            command = find_host(lab, arguments.host).command_line(*(arguments.program or ["bash"]), env=terminal)
            os.execvp(command[0], command)


def main() -> None:
    arguments = parse_arguments()
    cache = Cache(Path(os.environ.get("ENGINES_DIR", ROOT / ".venv-engines")))
    if arguments.command == "prepare":
        try:
            cache.prepare()
        except UnavailableError as error:
            print(f"NOT RUN: {error}")
    elif arguments.command == "up":
        start(cache, arguments.engine)
    elif arguments.command == "down":
        stop(cache)
    elif lab := Lab.kept(cache):
        use(lab, arguments)
    else:
        raise SystemExit("No lab is running. Start one with `python -m tests.engines.lab up`.")


if __name__ == "__main__":
    try:
        main()
    except (CommandError, UnavailableError) as error:
        sys.exit(str(error))
