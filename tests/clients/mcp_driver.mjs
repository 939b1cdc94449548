// Lets a test control the TypeScript SDK's client. Each line on stdin is a call, and each line on stdout its outcome.

import { createInterface } from "node:readline";

import { Client } from "@modelcontextprotocol/sdk/client/index.js";
import { StdioClientTransport } from "@modelcontextprotocol/sdk/client/stdio.js";

const [command, ...args] = process.argv.slice(2);
const client = new Client({ name: "driver", version: "1.0.0" });
await client.connect(new StdioClientTransport({ command, args, env: process.env }));

for await (const line of createInterface({ input: process.stdin })) {
  const { name, values, timeout, abortOnProgress } = JSON.parse(line);
  const controller = new AbortController();
  const options = { timeout, signal: controller.signal, onprogress: () => abortOnProgress && controller.abort() };
  try {
    const result = await (name ? client.callTool({ name, arguments: values }, undefined, options) : client.listTools());
    console.log(JSON.stringify(result));
  } catch (error) {
    console.log(JSON.stringify({ error: error.message, code: error.code }));
  }
}
await client.close();
