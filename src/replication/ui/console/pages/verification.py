"""The Verification page, which verifies every voter's copy of the audit log."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from replication.ui.console.context import Console
from replication.ui.console.verification import Verifier


def routes(console: Console) -> list[Route]:
    """Return the routes of the Verification page."""
    verifier = Verifier(console.client)
    console.templates.globals.update(verifier=verifier)

    async def show(request: Request) -> Response:
        """Serve the progress or the result of the latest verification."""
        return console.render(request, "audit_verification.html", job=verifier.latest)

    async def verify(request: Request) -> Response:
        """Start a verification in the background, or cancel the running one."""
        if "cancel" in await console.read_form(request):
            await verifier.cancel()
        else:
            verifier.start()
        return console.redirect("/audit/verification")

    return [Route("/audit/verification", show), Route("/audit/verification", verify, methods=["POST"])]
