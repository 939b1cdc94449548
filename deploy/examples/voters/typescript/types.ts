/** What the function in vote.ts receives. */
export interface Proposal {
  id: string;
  /** The hash that identifies the proposal at every voter. A function that keeps state should key it by this value. */
  digest: string;
  proposerId: string;
  action: string;
  target: string;
  createdMs: number;
  /** The proposer's claims. Treat them as untrusted input. */
  evidence: Record<string, unknown>;
  /** The tool patterns of a restrict, or null for other actions. */
  restriction: { deny: string[]; review: string[] } | null;
  /** The holds that a release would end, or null once the proposal is decided. */
  ends: Hold[] | null;
}

export interface Hold {
  proposalId: string;
  action: "HOLD_ACTION_QUARANTINE" | "HOLD_ACTION_TERMINATE" | "HOLD_ACTION_RESTRICT";
  pending: boolean;
}

/** What the function returns. Null leaves the vote to a human. */
export type Answer = { vote: "approve" | "reject" | "abstain"; reason: string } | null;

/** The fields that this voter reads from the message of the same name in voting.proto. */
export interface ProposalInfo extends Omit<Proposal, "evidence"> {
  requestId: string;
  evidenceJson: string;
  status: string;
  decidedMs: number;
  votes: { voterId: string }[];
  lateVotes: { voterId: string }[];
}

/** The fields that this voter reads from each method's response. */
export interface Responses {
  "VotingService/GetSummary": { totalProposals: number };
  "VotingService/ListProposals": { items: ProposalInfo[]; next: number };
  "VotingService/GetProposal": ProposalInfo;
  "VotingService/CastVote": unknown;
  "AuditService/ListEntries": { items: { sequence: number; proposalId: string; timeMs: number }[] };
}
