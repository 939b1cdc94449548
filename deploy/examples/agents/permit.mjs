// Request a permit from this host's sidecar, and wait for approvers if the call needs them.
// Usage: ACP_SIDECAR_TOKEN=$(acp sidecar token agent-7 --dir demo) node permit.mjs 127.0.0.1:8090 900
async function permit(address, call) {
  const headers = { Authorization: `Bearer ${process.env.ACP_SIDECAR_TOKEN}`, "Content-Type": "application/json" };
  for (;;) {
    const response = await fetch(`http://${address}/v1/permit`, { method: "POST", headers, body: JSON.stringify(call) });
    const body = await response.json();
    if (body.outcome === "allowed") return body.permit;
    if (body.outcome !== "pending") throw new Error(`${body.outcome}: ${body.message}`);
    console.log(`waiting for approval: ${body.proposal_id || "queued"}`);
    call = { ...call, idempotency_key: body.idempotency_key, wait_seconds: 30 };
  }
}

const [address, amount] = process.argv.slice(2);
const values = { amount: Number(amount) };
await permit(address, { tool: "transfer_funds", arguments: values });
console.log("permitted:", JSON.stringify(values)); // Run the tool here, with exactly these values.
