/** Finds the cluster that `acp dev` keeps for a project. The Python client follows the same rule. */

import { createHash } from "node:crypto";
import { realpathSync, statSync } from "node:fs";
import { homedir } from "node:os";
import { dirname, isAbsolute, join } from "node:path";

/** Return the socket of the cluster of the working directory or its nearest parent, even if the cluster is stopped. */
export function findDevSocket(): string | undefined {
  const configured = process.env.XDG_STATE_HOME ?? "";
  const state = isAbsolute(configured) ? configured : join(homedir(), ".local", "state");
  if (!isAbsolute(state)) {
    return undefined; // A relative home directory would let the working directory supply the cluster.
  }
  for (let project = realpathSync("."); ; project = dirname(project)) {
    const directory = join(state, "acp", "dev", createHash("sha256").update(project).digest("hex").slice(0, 16));
    if (statSync(directory, { throwIfNoEntry: false })?.isDirectory()) {
      return join(directory, "agent.sock");
    }
    if (dirname(project) === project) {
      return undefined;
    }
  }
}
