// Reads lines of [method, agent], calls that method of the TypeScript client, and answers with the seconds it took.

import assert from "node:assert";
import { createInterface } from "node:readline";
import { PermitClient, PermitPendingError } from "./dist/index.js";

const client = new PermitClient({ address: process.argv[2], logger: { warn() {} } });

async function pendingCall(agent) {
  const options = { idempotencyKey: agent, waitSeconds: 0 };
  await assert.rejects(client.permit(agent, "transfer_funds", { amount: 5 }, options), PermitPendingError);
  return (await client.pending(agent))[0];
}

const calls = {
  permit: (agent) => client.permit(agent, "lookup", { order: agent }),
  check: async (agent) => assert((await client.check(agent)).allowed),
  pending: async (agent) => assert.equal((await client.pending(agent)).length, 1),
  decisions: (agent) => client.decisions(agent, { waitSeconds: 0 }).next(),
  withdraw: (_, call) => client.withdraw(call),
};

for await (const line of createInterface({ input: process.stdin })) {
  const [method, agent] = JSON.parse(line);
  const call = ["permit", "check"].includes(method) ? undefined : await pendingCall(agent);
  const started = performance.now();
  await calls[method](agent, call);
  console.log((performance.now() - started) / 1000);
}
