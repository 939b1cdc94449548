// Asks the gateway service of this host for a permit: node permit.mjs demo/permits.sock 900
import { request } from "node:http";
import { json } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

async function permit(socketPath, agent, call) {
  for (;;) {
    const options = { socketPath, method: "POST", path: "/permit", headers: { "X-Agent-Id": agent } };
    const response = await new Promise((done, fail) => request(options, done).on("error", fail).end(JSON.stringify(call)));
    const verdict = await json(response);
    if (response.statusCode === 200) return verdict;
    if (response.statusCode !== 409) throw new Error(verdict.message);
    call = { ...call, call_id: verdict.call_id }; // approvers are being asked
    await sleep(1000);
  }
}

const [socket, amount] = process.argv.slice(2);
const given = await permit(socket, "agent-7", { tool: "pay", arguments: { amount: Number(amount) } });
console.log("permitted:", JSON.stringify(given.request.arguments));
