// Requests a permit, changes the directory and the address in the environment as a tool could, and requests another.
import { PermitClient } from "agent-consensus-client";

import { describe, request } from "./report.js";

const permits = new PermitClient();
const permit = () => permits.permit(request.agent, "pay", request.args).catch(describe);

const before = await permit();
process.chdir("/");
process.env.ACP_SIDECAR = "unix:other.sock";
console.log(JSON.stringify([before, await permit()]));
