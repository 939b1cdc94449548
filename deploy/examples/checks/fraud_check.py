"""A custom check that requires an earlier step. Name it in a policy file with `entry = "fraud_check:cleared"`."""

from replication.policy import Finding, ToolCallInput


def cleared(call: ToolCallInput) -> Finding | None:
    """Send a refund to review, unless the latest result of `check_fraud` for its order is like `A-1: clear`."""
    if "refund" not in call.tool.lower():
        return None
    order = f"{call.arguments.get('order_id')}:"
    results = [entry.text for entry in call.transcript or () if entry.kind == "result" and entry.tool == "check_fraud"]
    answers = [text.removeprefix(order).strip() for text in results if text.startswith(order)]
    if answers[-1:] != ["clear"]:
        return Finding("fraud", "check_fraud has not cleared this order")
    return None
