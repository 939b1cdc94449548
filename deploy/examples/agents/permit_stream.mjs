// Asks all members for a permit by gRPC, and verifies their answers: node permit_stream.mjs demo 900
// It needs no package, since each message has one field of bytes. It knows the members of the genesis file only, and takes
// "people" for a no: a guard for production follows the signed list, and keeps its streams open.
import { createHash, createPublicKey, randomUUID, verify } from "node:crypto";
import { readFileSync } from "node:fs";
import { connect } from "node:http2";
import { buffer } from "node:stream/consumers";

const [folder, amount] = process.argv.slice(2);
const read = (name) => readFileSync(`${folder}/${name}`);
const sha256 = (data) => createHash("sha256").update(data).digest("hex");
const canonical = (value) => // RFC 8785
  value === null || typeof value !== "object" ? JSON.stringify(value)
  : Array.isArray(value) ? `[${value.map(canonical)}]`
  : `{${Object.keys(value).sort().map((key) => `${JSON.stringify(key)}:${canonical(value[key])}`)}}`;
const leaf = (value) => sha256(`\0${canonical(value)}`); // RFC 6962
const varint = (number) => (number < 128 ? [number] : [(number & 127) | 128, ...varint(number >> 7)]);

const cluster = sha256(read("genesis.json")), { members } = JSON.parse(read("genesis.json"));
const tls = { ca: read("ca/ca.crt"), cert: read("clients/guard.crt"), key: read("clients/guard.key") };
const request = {
  type: "permitrequest", cluster, guard: "guard", agent: "agent-7", tool: "pay", arguments: { amount: Number(amount) },
  context: {}, call_id: randomUUID(), asked_ms: Date.now(),
};

async function ask(member) {
  const session = connect(`https://${member.address}`, { ...tls, servername: `${member.id}.member.acp` }).on("error", () => {});
  const headers = { ":method": "POST", ":path": "/replication.v1.PermitService/Ask", "content-type": "application/grpc", te: "trailers" };
  const stream = session.request(headers, { signal: AbortSignal.timeout(20_000) });
  const text = Buffer.from(canonical(request));
  const frame = Buffer.from([0, 0, 0, 0, 0, 0x0a, ...varint(text.length), ...text]); // gRPC's prefix, then field 1
  frame.writeUInt32BE(frame.length - 5, 1);
  stream.end(frame);
  const reply = await buffer(stream).finally(() => session.destroy());
  const { answers: [answer], signature } = JSON.parse(reply.subarray(reply.findIndex((byte, at) => at > 5 && byte < 128) + 1));

  const type = "application/vnd.agent-consensus.answerbatch+json";
  const batch = canonical({ type: "answerbatch", cluster, root: leaf(answer), size: 1 });
  const x = Buffer.from(member.public_key, "base64").toString("base64url");
  const key = createPublicKey({ format: "jwk", key: { kty: "OKP", crv: "Ed25519", x } });
  const signed = Buffer.from(`DSSEv1 ${type.length} ${type} ${batch.length} ${batch}`);
  const isAbout = answer.request === leaf(request) && ["guard", "agent", "tool", "asked_ms"].every((name) => answer[name] === request[name]);
  if (!isAbout || !verify(null, signed, key, Buffer.from(signature, "base64"))) throw new Error("no answer to this call");
  if (answer.value !== "yes") throw new Error(`${member.id}: ${answer.reason ?? answer.value}`);
}

const quorum = Math.floor((members.length + Math.floor((members.length - 1) / 3)) / 2) + 1;
const against = (await Promise.allSettled(members.map(ask))).filter((said) => said.status === "rejected");
if (members.length - against.length < quorum) throw new Error(against.map((said) => said.reason.message).join("; "));
console.log("permitted:", canonical(request.arguments));
