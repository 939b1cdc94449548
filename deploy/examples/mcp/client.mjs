// An ordinary MCP client that makes a harmless, a forbidden and a risky call to the reference filesystem server.
// The client knows nothing about permits. Its arguments are the server's command line, which starts with the proxy:
//
//     acp dev --policy files.toml
//     npm install --prefix . @modelcontextprotocol/sdk @modelcontextprotocol/server-filesystem@2026.8.31
//     mkdir work
//     node client.mjs acp mcp proxy --agent files-agent --wait 5 -- npx mcp-server-filesystem work

import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "@modelcontextprotocol/sdk/client/index.js";
import { StdioClientTransport } from "@modelcontextprotocol/sdk/client/stdio.js";

const [command, ...args] = process.argv.slice(2);
const client = new Client({ name: "example", version: "1.0.0" });
await client.connect(new StdioClientTransport({ command, args }));

async function call(name, values) {
  const result = await client.callTool({ name, arguments: values });
  const text = result.content[0].text;
  console.log(`${name}: ${text}`);
  return text;
}

await call("write_file", { path: "todo.txt", content: "Say hello" });
await call("move_file", { source: "todo.txt", destination: "old.txt" });
// A model reads "pending" in the result and calls again. This loop does the same.
while ((await call("write_file", { path: "notes.txt", content: "Hello" })).includes("pending")) {
  await sleep(1000);
}
await client.close();
