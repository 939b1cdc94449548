"""The division of the operator guides between `tests/engines` and `tests.support.admin.deployment`."""

from __future__ import annotations

from typing import Final

ENGINE_GUIDES: Final = ("approvers.md", "compose.md", "kubernetes.md", "kubernetes-agents.md")
"""The guides whose `sh` blocks all need Docker, Kubernetes or systemd."""

ENGINE_SECTIONS: Final = {
    "backup.md": ("Schedule daily backups",),
    "cluster-down.md": (
        "Publish the status list",
        "Follow the status list",
        "Follow the status list without a TLS certificate",
    ),
    "deploy.md": (
        "Install the software",
        "2. Start the services",
        "3. Enroll a phone",
        "4. Connect the agent",
        "5. Send notifications",
        "6. Back up",
        "7. Take the root CA offline",
        "Check the cluster and change the policy",
        "Stop and release an agent",
        "Upgrade the only voter",
        "8. Add three voters",
        "9. Move the console and the issuer",
        "10. Join an agent host",
        "11. Replace the first key",
        "Add an executor",
    ),
    "membership.md": ("Add a voter", "Replace a voter"),
    "upgrade.md": ("Remove systemd hosts",),
}
"""The headings in the other guides that only `tests/engines` runs."""

REPEATED_SECTIONS: Final = {
    ("upgrade.md", "Upgrade with Helm"): ("kubernetes.md", "Upgrade"),
    ("upgrade.md", "Remove a Helm release"): ("kubernetes.md", "Uninstall"),
    ("upgrade.md", "Remove a Compose cluster"): ("compose.md", "Remove the cluster"),
}
"""The sections that repeat the commands of a section that `tests/engines` runs, each as a page and a heading."""

WITHOUT_SYSTEMD: Final = "Deploy without systemd"
"""The heading of deploy.md with which `tests.support.admin.deployment` deploys its cluster."""


def needs_engine(page: str, heading: str) -> bool:
    """Return whether a section's commands cannot run on simulated hosts."""
    return page in ENGINE_GUIDES or heading in ENGINE_SECTIONS.get(page, ()) or (page, heading) in REPEATED_SECTIONS
