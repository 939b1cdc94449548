// Makes a call, and blocks the event loop between connecting and sending until the sidecar has stopped waiting.
import { spawnSync } from "node:child_process";
import { subscribe } from "node:diagnostics_channel";
import type { Socket } from "node:net";

import { PermitClient } from "agent-consensus-client";

import { describe, request } from "./report.js";

let connections = 0;

subscribe("net.client.socket", (message) => {
  (message as { socket: Socket }).socket.once("connect", () => {
    if (++connections <= request.stalls) {
      // When the sidecar closes this younger silent connection, it has closed the client's too.
      spawnSync(process.execPath, ["--eval", `net.connect(${JSON.stringify(request.endpoint)}).resume()`]);
    }
  });
});

console.log(JSON.stringify(await new PermitClient().permit(request.agent, "pay", request.args).catch(describe)));
