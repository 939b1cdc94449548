// The tests that need no cluster. A small server stands in for a sidecar that is broken or overloaded.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { after, test, type TestContext } from "node:test";

import { PermitClient, protect } from "agent-consensus-client";
import { protectTools } from "agent-consensus-client/ai";
import { experimental_toolCaller, generateText, tool, toolSearch, type ToolSet } from "ai";
import { z } from "zod";

const ALLOWED = JSON.stringify({ outcome: "allowed", permit: '{"request":{}}' });
const directory = mkdtempSync(join(tmpdir(), "acp-"));
after(() => rmSync(directory, { recursive: true }));

let sockets = 0;

/** Return a client whose sidecar sends the same response to every request, and the requests' paths. */
async function served(context: TestContext, status: number, body: string, length = Buffer.byteLength(body)) {
  const paths: unknown[] = [];
  const server = createServer(async (request, response) => {
    await text(request);
    paths.push(request.url);
    response.writeHead(status, { "Content-Length": length }).end(body);
  });
  const path = join(directory, `${sockets++}.sock`);
  await once(server.listen(path), "listening");
  context.after(() => server.close());
  return { permits: new PermitClient({ address: `unix:${path}` }), paths };
}

const circular: Record<string, unknown> = {};
circular.self = circular;

const CHANGED_BY_JSON: Record<string, unknown> = {
  "undefined in an array": [undefined],
  "an empty slot": Array(1),
  "a property of an array": Object.assign([1], { secret: 1 }),
  NaN: NaN,
  Infinity: -Infinity,
  "a rounded integer": 2 ** 60,
  "a BigInt": 1n,
  "a Date": new Date(),
  "a Map": new Map([[1, 2]]),
  "a Buffer": Buffer.from("secret"),
  "an instance": new (class Account {})(),
  "a boxed string": new String("secret"),
  "a function": () => 1,
  toJSON: { secret: 1, toJSON: () => 1 },
  "a hidden property": Object.defineProperty({}, "secret", { value: 1 }),
  "a symbol key": { [Symbol()]: 1 },
  "a lone surrogate": "secret\ud800",
  "a lone surrogate in a key": { "secret\udc00": 1 },
  __proto__key: JSON.parse('{"__proto__": {"secret": true}}'),
  "a cycle": circular,
};

for (const [name, value] of Object.entries(CHANGED_BY_JSON)) {
  test(`permit with ${name} is invalid and sends nothing`, async (context) => {
    const { permits, paths } = await served(context, 200, ALLOWED);
    const expected = { code: "TOOL_CALL_INVALID", message: /^(?!.*secret)/ };
    await assert.rejects(permits.permit("agent-7", "pay", { value }), expected);
    await assert.rejects(permits.permit("agent-7", "pay", {}, { context: { value } }), expected);
    assert.deepEqual(paths, []);
  });
}

test("protect reads each value once, and runs the tool with that value", async (context) => {
  const { permits } = await served(context, 200, ALLOWED);
  let reads = 0;
  const args = {
    get amount() {
      return ++reads;
    },
    zero: -0,
    omitted: undefined,
  };
  assert.deepEqual(await protect(permits, "agent-7", "pay", (judged: object) => judged)(args), { amount: 1, zero: -0 });
});

const MALFORMED: Record<string, [number, string, number?]> = {
  "no JSON": [200, "<html>"],
  "no object": [200, "null"],
  "no outcome": [200, '{"permit": "{\\"request\\":{}}"}'],
  "no permit": [200, '{"outcome": "allowed"}'],
  "text in place of a permit": [200, '{"outcome": "allowed", "permit": "{}"}'],
  "an error status": [500, ALLOWED],
  "the permit of other arguments": [422, ALLOWED.replace("allowed", "replaced")],
  "an unknown outcome": [403, '{"outcome": "new", "code": "NEW", "message": "", "reasons": {}, "proposal_id": ""}'],
  "a missing end": [200, ALLOWED, 1000],
  "too many bytes": [200, ALLOWED + " ".repeat(18 * 2 ** 20)],
  "an inconsistent status": [200, '{"agent": "a", "allowed": true, "status": "quarantined", "reason": "", "holds": [], "restrictions": []}'],
};

for (const [name, response] of Object.entries(MALFORMED)) {
  test(`a response with ${name} allows nothing, and the call is withdrawn`, async (context) => {
    const { permits, paths } = await served(context, ...response);
    await assert.rejects(permits.permit("agent-7", "pay", {}), { code: "PERMIT_UNAVAILABLE" });
    assert.deepEqual(paths, ["/v1/permit", "/v1/withdraw"]);
    const { allowed, status } = await permits.check("agent-7");
    assert.deepEqual([allowed, status], [false, "unverifiable"]);
  });
}

test("permit with an aborted signal sends nothing", async (context) => {
  const { permits, paths } = await served(context, 200, ALLOWED);
  await assert.rejects(permits.permit("agent-7", "pay", {}, { signal: AbortSignal.abort() }), { name: "AbortError" });
  assert.deepEqual(paths, []);
});

test("permit waits for room in the backlog of a Unix socket", async (context) => {
  const path = join(directory, "full.sock");
  const program = `http.createServer((request, response) => request.resume().on("end", () => response.end(process.argv[2])))
    .listen({ path: process.argv[1], backlog: 1 }, () => console.log("listening"))`;
  const server = spawn(process.execPath, ["-e", program, path, ALLOWED]);
  context.after(() => server.kill("SIGKILL"));
  await once(server.stdout, "data");
  server.kill("SIGSTOP");
  const permits = new PermitClient({ address: `unix:${path}` });
  const calls = Promise.all(Array.from({ length: 50 }, () => permits.permit("agent-7", "pay", {})));
  setImmediate(() => server.kill("SIGCONT"));
  assert.equal((await calls).length, 50);
});

const permits = new PermitClient({ address: "127.0.0.1:1" });
const inputSchema = z.object({ amount: z.number() });
const pay = tool({ inputSchema, execute: ({ amount }) => amount });

const MISTAKES: Record<string, () => unknown> = {
  "an address in place of options": () => new PermitClient("127.0.0.1:1" as never),
  "a URL as the address": () => new PermitClient({ address: "http://127.0.0.1:8090" }),
  "a URL with a password": () => new PermitClient({ address: "https://user:secret@127.0.0.1" }),
  "a URL with a query": () => new PermitClient({ address: "https://127.0.0.1/?a" }),
  "a URL with an invalid port": () => new PermitClient({ address: "https://127.0.0.1:65536" }),
  "an empty address": () => new PermitClient({ address: "" }),
  "a token with a line break": () => new PermitClient({ address: "[::1]:1", token: "a\nb" }).check("agent-7"),
  "a misspelled option": () => permits.permit("agent-7", "pay", {}, { wait: 0 } as never),
  "a wait that is no number": () => permits.permit("agent-7", "pay", {}, { waitSeconds: NaN }),
  "a number as the conversation": () => permits.permit("agent-7", "pay", {}, { conversation: 0 as never }),
  // @ts-expect-error The compiler knows the names of the tools.
  "an exemption of no tool": () => protectTools(permits, "agent-7", { pay }, { exempt: ["play"] }),
};

for (const [name, mistake] of Object.entries(MISTAKES)) {
  test(`${name} is a CallerError`, () => assert.rejects(async () => mistake(), { code: "BAD_REQUEST" }));
}

const UNSEEN: ToolSet = {
  withoutExecute: tool({ inputSchema, outputSchema: z.string() }),
  hosted: { ...pay, type: "provider", id: "mock.search", args: {}, isProviderExecuted: true } as never,
  search: toolSearch(),
  caller: experimental_toolCaller(pay, { type: "local", bind: () => pay }),
};

for (const [name, unseen] of Object.entries(UNSEEN)) {
  test(`protectTools refuses the tool ${name} unless it is exempt`, () => {
    assert.throws(() => protectTools(permits, "agent-7", { unseen }), { code: "BAD_REQUEST" });
    const { tools } = protectTools(permits, "agent-7", { unseen }, { exempt: ["unseen"] });
    assert.deepEqual(Reflect.ownKeys(unseen).filter((key) => !(key in tools.unseen)), []);
  });
}

test("the wrappers refuse a mock and a subclass", () => {
  for (const impostor of [undefined, { permit() {}, check() {} }, new (class extends PermitClient {})()]) {
    assert.throws(() => protect(impostor as PermitClient, "agent-7", "pay", () => 1), { code: "BAD_REQUEST" });
    assert.throws(() => protectTools(impostor as PermitClient, "agent-7", { pay }), { code: "BAD_REQUEST" });
  }
});

/** Only the compiler checks this function: the wrappers keep the types of their tools. */
export async function types(): Promise<number[]> {
  const result = await generateText({ model: "none", prompt: "", ...protectTools(permits, "agent-7", { pay }) });
  const double = protect(permits, "agent-7", "double", async (args: { amount: number }) => 2 * args.amount);
  // @ts-expect-error The amount must be a number.
  await double({ amount: "1" });
  // @ts-expect-error The input has no such property.
  result.staticToolCalls[0].input.missing;
  return [result.staticToolResults[0].output, await double({ amount: 1 })];
}
