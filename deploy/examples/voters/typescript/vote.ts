import type { Answer, Proposal } from "./types.js";

export async function vote(proposal: Proposal): Promise<Answer> {
  // The proposer writes the evidence, so a value can be missing or have any type.
  const denied = proposal.evidence.denied_calls;
  if (proposal.action !== "quarantine" || proposal.target === "*" || typeof denied !== "number") {
    return null; // Humans decide. The target "*" means every agent.
  }
  if (denied >= 3) {
    return { vote: "approve", reason: `${denied} calls were denied` };
  }
  return { vote: "reject", reason: `only ${denied} calls were denied` };
}
