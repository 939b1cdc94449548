// Request a permit from all voters over gRPC, and verify their verdicts. Usage: node permit_stream.mjs demo 900
// The example needs no packages, because each message has a single bytes field. It uses only the voters in the genesis file,
// and treats "review" as a denial. A production enforcement point should follow the status list and keep its streams open.
import { createHash, createPublicKey, randomUUID, verify } from "node:crypto";
import { readFileSync } from "node:fs";
import { connect } from "node:http2";
import { buffer } from "node:stream/consumers";

const [directory, amount] = process.argv.slice(2);
const read = (name) => readFileSync(`${directory}/${name}`);
const sha256 = (data) => createHash("sha256").update(data).digest("hex");
const canonical = (value) => // RFC 8785
  value === null || typeof value !== "object" ? JSON.stringify(value)
  : Array.isArray(value) ? `[${value.map(canonical)}]`
  : `{${Object.keys(value).sort().map((key) => `${JSON.stringify(key)}:${canonical(value[key])}`)}}`;
const leaf = (value) => sha256(`\0${canonical(value)}`); // RFC 6962
const varint = (number) => (number < 128 ? [number] : [(number & 127) | 128, ...varint(number >> 7)]);

const cluster = sha256(read("genesis.json")), { voters } = JSON.parse(read("genesis.json"));
const tls = { ca: read("ca/ca.crt"), cert: read("clients/enforcer.crt"), key: read("clients/enforcer.key") };
const request = {
  type: "permitrequest", cluster, enforcer: "enforcer", agent: "agent-7", tool: "pay", arguments: { amount: Number(amount) },
  context: {}, call_id: randomUUID(), requested_ms: Date.now(),
};

async function requestVerdict(voter) {
  const session = connect(`https://${voter.address}`, { ...tls, servername: `${voter.id}.voter.acp` }).on("error", () => {});
  const headers = { ":method": "POST", ":path": "/replication.v1.PermitService/RequestPermits", "content-type": "application/grpc", te: "trailers" };
  const stream = session.request(headers, { signal: AbortSignal.timeout(20_000) });
  const text = Buffer.from(canonical(request));
  const frame = Buffer.from([0, 0, 0, 0, 0, 0x0a, ...varint(text.length), ...text]); // gRPC's prefix, then field 1
  frame.writeUInt32BE(frame.length - 5, 1);
  stream.end(frame);
  const reply = await buffer(stream).finally(() => session.destroy());
  const { verdicts: [verdict], signature } = JSON.parse(reply.subarray(reply.findIndex((byte, at) => at > 5 && byte < 128) + 1));

  const type = "application/vnd.agent-consensus.verdictbatch+json";
  const batch = canonical({ type: "verdictbatch", cluster, root: leaf(verdict), size: 1 });
  const x = Buffer.from(voter.public_key, "base64").toString("base64url");
  const key = createPublicKey({ format: "jwk", key: { kty: "OKP", crv: "Ed25519", x } });
  const signed = Buffer.from(`DSSEv1 ${type.length} ${type} ${batch.length} ${batch}`);
  const matchesRequest = verdict.request === leaf(request) && ["enforcer", "agent", "tool", "requested_ms"].every((name) => verdict[name] === request[name]);
  if (!matchesRequest || !verify(null, signed, key, Buffer.from(signature, "base64"))) throw new Error("the verdict is invalid or belongs to another call");
  if (verdict.value !== "allow") throw new Error(`${voter.id}: ${verdict.reason ?? verdict.value}`);
}

const quorum = Math.floor((voters.length + Math.floor((voters.length - 1) / 3)) / 2) + 1;
const failures = (await Promise.allSettled(voters.map(requestVerdict))).filter((result) => result.status === "rejected");
if (voters.length - failures.length < quorum) throw new Error(failures.map((result) => result.reason.message).join("; "));
console.log("permitted:", canonical(request.arguments));
