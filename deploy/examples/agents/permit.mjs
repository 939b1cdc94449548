// Request a permit from this host's sidecar. Usage: node permit.mjs demo/permits.sock 900
import { request } from "node:http";
import { json } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

async function permit(socketPath, agent, call) {
  for (;;) {
    const options = { socketPath, method: "POST", path: "/permit", headers: { "X-Agent-Id": agent } };
    const response = await new Promise((done, fail) => request(options, done).on("error", fail).end(JSON.stringify(call)));
    const body = await json(response);
    if (response.statusCode === 200) return body;
    if (response.statusCode !== 409) throw new Error(body.message);
    call = { ...call, call_id: body.call_id }; // The call is waiting for human review.
    await sleep(1000);
  }
}

const [socket, amount] = process.argv.slice(2);
const granted = await permit(socket, "agent-7", { tool: "pay", arguments: { amount: Number(amount) } });
console.log("permitted:", JSON.stringify(granted.request.arguments));
