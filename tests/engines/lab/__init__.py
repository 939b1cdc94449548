"""Docker, Kubernetes and systemd hosts in private namespaces. See .github/engine-tests.md."""

from tests.engines.lab.commands import CommandError, Process, Result, wait_until
from tests.engines.lab.guide import Guide, Steps
from tests.engines.lab.hosts import Host
from tests.engines.lab.images import IMAGE, REGISTRY
from tests.engines.lab.kubernetes import Kubernetes
from tests.engines.lab.lab import Lab
from tests.engines.lab.probe import PermitProbe

__all__ = [
    "IMAGE",
    "REGISTRY",
    "CommandError",
    "Guide",
    "Host",
    "Kubernetes",
    "Lab",
    "PermitProbe",
    "Process",
    "Result",
    "Steps",
    "wait_until",
]
