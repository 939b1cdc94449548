// Replaces vote.js of the example voter. It prints each question and each RPC, and misbehaves as the evidence says.

import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Connection } from "./connection.js";
import { vote as exampleVote } from "./example_vote.js";

if (process.env.NOW_MS) Date.now = () => Number(process.env.NOW_MS);

// The first call of each of these methods fails.
const failing = new Set(process.env.FAIL_ONCE?.split(","));
const call = Connection.prototype.call;
Connection.prototype.call = async function (name, request) {
  console.log(`call ${name} ${JSON.stringify(request)}`);
  if (failing.delete(name)) throw new Error("the call was lost");
  const response = await call.call(this, name, request);
  // Only a node can give a proposal the request ID of an automatic quarantine.
  response.requestId &&= response.requestId.replace(/^automatic-/, process.env.AUTOMATIC_PREFIX);
  return response;
};

const asked = new Set();

export async function vote(proposal) {
  console.log(`asked ${JSON.stringify(proposal)}`);
  const isFirst = !asked.has(proposal.digest);
  asked.add(proposal.digest);
  const { first, answer, wait_for: file } = proposal.evidence;
  // 5 is gRPC's NOT_FOUND, which a service of the function could return.
  if (isFirst && first === "throw") throw Object.assign(new Error("the service is down"), { code: 5 });
  if (isFirst && first !== undefined) return first;
  while (file && !existsSync(file)) await sleep(20);
  return answer ?? exampleVote(proposal);
}
