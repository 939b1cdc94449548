// Casts one node's votes, as the function in vote.ts decides them.

import { existsSync, mkdirSync, readFileSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { type ServiceError, status } from "@grpc/grpc-js";
import PQueue from "p-queue";
import pTimeout from "p-timeout";
import { Connection } from "./connection.js";
import type { Answer, ProposalInfo } from "./types.js";
import { vote } from "./vote.js";

const POLL_MS = 200;
const FUNCTION_TIMEOUT_MS = 60_000;
const LONGEST_PAUSE_MS = 30_000;
const LATE_VOTE_MS = 600_000; // How long the audit log accepts a vote after the decision.
const MAX_REASON_CHARACTERS = 1024;
const OPEN = "PROPOSAL_STATUS_OPEN";

if (process.argv.length !== 5) {
  console.error("Usage: node main.js DIRECTORY NODE HOST:PORT");
  process.exit(2);
}
const [directory, node, address] = process.argv.slice(2);
const connection = new Connection(directory, node, address);
const queue = new PQueue({ concurrency: 16 });
const inProgress = new Set<string>(); // Proposal IDs
const leftToHumans = new Set<string>(); // Digests
const answers = join(directory, "answers", node); // The votes that are not in the audit log yet, by digest.
mkdirSync(answers, { recursive: true, mode: 0o700 });

/** Return whether the function should judge a proposal, which is when a node would ask a function in Python. */
function needsVote(info: ProposalInfo): boolean {
  const isStop = info.requestId.startsWith("console-stop-") && info.evidenceJson === "{}";
  const isAutomatic = info.requestId.startsWith("call-count-");
  // A broken function must not block a human's stop or an automatic quarantine, approve a tool call, or admit a voter.
  if (info.action === "quarantine" && (isStop || isAutomatic)) return false;
  if (["permit", "grant", "governance"].includes(info.action)) return false;

  const hasVote = [...info.votes, ...info.lateVotes].some(({ voterId }) => voterId === node);
  const takesVote = info.status === OPEN || Date.now() < info.decidedMs + LATE_VOTE_MS;
  return takesVote && !hasVote && !leftToHumans.has(info.digest);
}

/** Return the function's answer. A vote is saved first, so that neither a retry nor a restart can change it. */
async function answerTo(info: ProposalInfo): Promise<Answer> {
  const file = join(answers, info.digest);
  if (existsSync(file)) return JSON.parse(readFileSync(file, "utf8"));
  if (!info.evidenceJson) throw new Error(`${node} does not have the evidence`);

  const { id, digest, proposerId, action, target, createdMs, restriction } = info;
  const evidence = JSON.parse(info.evidenceJson);
  const ends = info.status === OPEN ? info.ends : null;
  const proposal = { id, digest, proposerId, action, target, createdMs, restriction, evidence, ends };
  const answer = await pTimeout(vote(proposal), { milliseconds: FUNCTION_TIMEOUT_MS });
  if (answer === null) {
    leftToHumans.add(digest);
    return null;
  }
  if (!["approve", "reject", "abstain"].includes(answer?.vote) || typeof answer.reason !== "string") {
    throw new Error("the function must return null, or a vote with its reason");
  }
  writeFileSync(`${file}.new`, JSON.stringify(answer), { flush: true });
  renameSync(`${file}.new`, file);
  return answer;
}

async function cast(info: ProposalInfo, answer: NonNullable<Answer>): Promise<void> {
  const reason = answer.reason.trim().toWellFormed() || "no reason given"; // The voting rules can require one.
  try {
    await connection.call("VotingService/CastVote", {
      requestId: info.digest,
      proposalId: info.id,
      digest: info.digest,
      value: `VOTE_VALUE_${answer.vote.toUpperCase()}`,
      reason: [...reason].slice(0, MAX_REASON_CHARACTERS).join(""),
    });
    console.log(`${info.id}: voted to ${answer.vote}`);
  } catch (error) {
    // A proposal can stop taking late votes early, for example when the voters change.
    if (info.status === OPEN || (error as ServiceError).code !== status.FAILED_PRECONDITION) throw error;
    console.error(`${info.id}: ${error} (giving up)`);
  }
}

async function voteOn(proposalId: string): Promise<void> {
  const read = () => connection.call("VotingService/GetProposal", { proposalId });
  const info = await read().catch((error) => (error.code === status.NOT_FOUND ? null : Promise.reject(error)));
  if (info === null) return; // The proposal is archived, or a restore has lost it.

  const answer = needsVote(info) ? await answerTo(info) : null;
  // A human may have cast the node's vote while the function was working.
  if (answer !== null && needsVote(await read())) {
    await cast(info, answer);
  }
  rmSync(join(answers, info.digest), { force: true });
}

/** Work on a proposal until it needs no vote, whatever fails on the way. Open proposals go first. */
async function track(proposalId: string, isOpen: boolean): Promise<void> {
  if (inProgress.has(proposalId)) return;
  inProgress.add(proposalId);
  for (let pause = 500; inProgress.has(proposalId); pause = Math.min(2 * pause, LONGEST_PAUSE_MS)) {
    try {
      await queue.add(() => voteOn(proposalId), { priority: isOpen ? 1 : 0 });
      inProgress.delete(proposalId);
    } catch (error) {
      console.error(`${proposalId}: ${error} (trying again)`);
      await sleep(pause);
    }
  }
}

/** Track the proposals of a list, and return the number of the last one. */
async function trackListed(request: { status?: string; after: number }): Promise<number> {
  let last = request.after;
  let after = request.after;
  do {
    const page = await connection.call("VotingService/ListProposals", { ...request, after });
    for (const info of page.items) {
      if (needsVote(info)) void track(info.id, info.status === OPEN);
      last = Number(info.id.replace("prop-", ""));
    }
    after = page.next;
  } while (after);
  return last;
}

/** Track the proposals that still take a late vote. However old they are, the entries that ended them are new. */
async function trackRecentlyEnded(eventType: "tally" | "expired"): Promise<void> {
  let before = Number.MAX_SAFE_INTEGER;
  while (true) {
    const { items } = await connection.call("AuditService/ListEntries", { eventType, before });
    if (items.length === 0) return;
    for (const entry of items) {
      if (entry.timeMs + LATE_VOTE_MS < Date.now()) return;
      void track(entry.proposalId, false);
      before = entry.sequence;
    }
  }
}

while (true) {
  try {
    // In this order, a proposal that is made or decided in the meantime is in one of the later lists.
    let newest = (await connection.call("VotingService/GetSummary", {})).totalProposals;
    await trackListed({ status: OPEN, after: 0 });
    await trackRecentlyEnded("tally");
    await trackRecentlyEnded("expired");
    console.log(`Voting for ${node}`);
    while (true) {
      newest = await trackListed({ after: newest });
      await sleep(POLL_MS);
    }
  } catch (error) {
    console.error(`${node}: ${error} (connecting again)`);
    await sleep(1000);
    connection.reconnect();
  }
}
