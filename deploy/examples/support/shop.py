"""A stand-in for your order system. Its last three methods are the agent's tools."""

from typing import TypedDict


class Order(TypedDict):
    """The facts that the policy trusts. They must not contain text that a customer or a model wrote."""

    id: str
    email: str


class Shop:
    """A shop with the tickets T-1 to T-99, which keeps its refunds and emails in memory."""

    def __init__(self) -> None:
        self.refunds: list[tuple[str, int]] = []
        self.emails: list[tuple[str, str]] = []
        self._orders = {f"T-{n}": Order(id=f"A-{n}", email=f"customer-{n}@example.com") for n in range(1, 100)}

    def order_of(self, ticket: str) -> Order | None:
        """Return the order of a ticket, or None if the ticket does not exist."""
        return self._orders.get(ticket)

    def lookup_order(self, order_id: str) -> str:
        """Return the status of an order."""
        return f"{order_id} was delivered."

    def refund(self, order_id: str, amount: int) -> str:
        """Refund an amount on an order."""
        self.refunds.append((order_id, amount))
        return f"Refunded {amount} on {order_id}."

    def send_email(self, to: str, body: str) -> str:
        """Send an email."""
        self.emails.append((to, body))
        return f"Sent an email to {to}."
