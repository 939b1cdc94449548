"""The console's pages and forms, which an operator requests over HTTP."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from unittest.mock import MagicMock

from starlette.routing import compile_path
from tests.benchmarks.interfaces.sites import Interface, Operation, Site
from tests.support.real_cluster import until

from replication.ui.console.app import page_routes

ROUTES = [
    (method, route.path) for route in page_routes(MagicMock()) for method in sorted((route.methods or set()) - {"HEAD"})
]
"""The routes behind the sign-in, which itself reads no history."""

PAGES = {
    "/": "prop-",
    "/?call={call}": "transfer_funds",
    "/proposals/{past.id}": "order-",
    "/proposals/{past.id}/certificate": "commit",
    "/agents": "agent-",
    "/agent?name={past.target}": "prop-",
    "/activity": "tool_",
    "/grants": "buyer-",
    "/limits": "Limits",
    "/cluster": "node-4",
    "/audit": "prop-",
    "/audit?q=refund": "prop-",
    "/audit/decisions.csv": "prop-",
    "/audit/entries": "prop-",
    "/audit/verification": "Verif",
    "/search?q={past.evidence[order]}": "prop-",
}
"""Each page with a text that it must show, so that an error cannot look fast."""

WHOLE = ("/audit/decisions.csv", "/search", "/grants")
"""The pages that have or check every proposal, or every grant of these histories."""

FORMS = {
    "/": {"calls": "{call}", "vote": "approve"},
    "/proposals/{open}": {"vote": "approve"},
    "/proposals/{granted}/revoke": {},
    "/agent?name={name}": {"action": "restrict", "deny": "send_*", "reason": "It leaks.", "nonce": "{name}"},
    "/stop?name={name}": {"reason": "It leaks."},
}


def page(template: str, site: Site) -> Callable[[], object]:
    visitor, path = site.visitor, site.fill_in(template)

    def read() -> None:
        response = visitor.request(path)
        assert (response.status, PAGES[template] in response.text) == (200, True), (response.status, response.text)

    return read


def form(template: str, site: Site) -> Callable[[], object]:
    path = site.fill_in(template)
    fields = {name: site.fill_in(value) for name, value in FORMS.get(template, {}).items()}
    fields["key"] = site.visitor.key("/audit/verification")

    def submit() -> None:
        response = site.visitor.request(path, fields)
        assert response.status in (200, 303), (response.status, response.text)

    return submit


def new_proposal(site: Site) -> Callable[[], object]:
    """Time how long a proposal takes to reach the Inbox."""
    visitor = site.visitor

    def wait() -> None:
        name = site.call
        until(lambda: name in visitor.request("/").text)

    return wait


def operation(method: str, template: str, prepare: Callable[[str, Site], Callable[[], object]]) -> Operation:
    path = template.partition("?")[0]
    [route] = {route for _, route in ROUTES if compile_path(route)[0].match(path)}
    name = f"console {method} {template}"
    return Operation(f"console {method} {route}", name, partial(prepare, template), path in WHOLE)


INTERFACE = Interface(
    [f"console {method} {path}" for method, path in ROUTES],
    [
        *(operation("GET", template, page) for template in PAGES),
        *(operation("POST", template, form) for template in FORMS),
        Operation("console GET /", "console GET / until it shows a new call", new_proposal),
    ],
    {"console POST /audit/verification": "it starts the work of acp audit verify in the background"},
)
