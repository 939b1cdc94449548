/** Sends requests to the sidecar. Each request has its own connection, so nothing needs to be closed. No redirect is followed. */

import { request as httpRequest, type IncomingMessage } from "node:http";
import { request as httpsRequest, type RequestOptions } from "node:https";
import { resolve as absolutePath } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { urlToHttpOptions } from "node:url";

import { findDevSocket } from "./discovery.js";
import { CallerError, PermitUnavailableError } from "./errors.js";
import { isObject } from "./values.js";

const MAX_RESPONSE_BYTES = 17 * 2 ** 20;

/** The longest path that every system accepts as the address of a socket. Node.js 20 would truncate a longer one. */
const MAX_SOCKET_PATH_BYTES = 103;

/** The mean delay before the next attempt to connect to a Unix socket whose backlog is full. */
const BACKLOG_RETRY_MS = 50;

/** One HTTP request. A request without a body is a GET. */
export interface Request {
  agent: string;
  target: string;
  body?: string;
  timeoutSeconds: number;
  signal?: AbortSignal | undefined;
}

/** The status and the parsed body of a response. */
export interface Reply {
  status: number;
  body: Record<string, unknown>;
}

/** The sidecar is not running, or did not send a complete response. */
export class SidecarUnreachableError extends PermitUnavailableError {}

/** Where a sidecar listens, or the URL of its reverse proxy. */
type Address = { socketPath: string } | { host: string | undefined; port: number } | URL;

/**
 * The address and the token of a sidecar.
 *
 * A missing address is looked up at the first request, so that an application can create its client at import time.
 * The address then never changes, because a tool could otherwise select another cluster by changing the directory.
 */
export class Sidecar {
  #address: Address | undefined;
  readonly #token: string | undefined;
  readonly #warn: (message: string) => void;

  constructor(address: string | undefined, token: string | undefined, warn: (message: string) => void) {
    this.#address = address === undefined ? undefined : parseAddress(address);
    this.#token = token;
    this.#warn = warn;
  }

  /**
   * Send a request, and return the response.
   *
   * @throws PermitUnavailableError if no sidecar responds, or the reason of the signal if the signal is aborted.
   */
  async send({ agent, target, body, timeoutSeconds, signal }: Request): Promise<Reply> {
    signal?.throwIfAborted();
    // An empty variable is an error, because a broken deployment must not fall back to a development cluster.
    const address = (this.#address ??= parseAddress(process.env.ACP_SIDECAR ?? this.#devAddress()));
    const method = body === undefined ? "GET" : "POST";
    const options = { ...destination(address, target), method, headers: this.#headers(address, agent), agent: false };

    const stop = new AbortController();
    const timer = setTimeout(() => stop.abort(new Error(`no response in ${timeoutSeconds} s`)), 1000 * timeoutSeconds);
    const forget = onAbort(signal, () => stop.abort());
    try {
      const response = await deliver(options, body, stop.signal);
      const [status, text] = [response.statusCode ?? 0, await read(response)];
      // Every refusal of the sidecar has an outcome. A proxy's own page, such as a 502, counts as an outage, which a
      // pending call outlasts.
      if (status !== 200 && !text.includes('"outcome"')) {
        throw new Error(`the response with status ${status} is not from a sidecar`);
      }
      return { status, body: parseObject(text) };
    } catch (error) {
      signal?.throwIfAborted();
      if (error instanceof PermitUnavailableError) {
        throw error;
      }
      throw unreachable(address, stop.signal.reason ?? error);
    } finally {
      clearTimeout(timer);
      forget();
    }
  }

  #headers(address: Address, agent: string): Record<string, string> {
    const token = this.#token ?? process.env.ACP_SIDECAR_TOKEN;
    if (token !== undefined && !/^\w+$/.test(token)) {
      throw new CallerError("The sidecar token is empty or malformed. Use the output of acp sidecar token AGENT.");
    }
    if (token === undefined && address instanceof URL) {
      throw new CallerError(
        `The sidecar at ${address.href} needs a token. Set ACP_SIDECAR_TOKEN to the output of acp sidecar token AGENT.`,
      );
    }
    // Not every proxy announces itself. `Forwarded` makes a listener that needs no token refuse the request, so an
    // operator who has exposed such a listener finds out at the first call.
    const headers: Record<string, string> = address instanceof URL ? { Forwarded: "proto=https" } : { Host: "localhost" };
    headers["Content-Type"] = "application/json";
    // A sidecar that serves several agents for one caller charges the quotas of the agent in this header. It reads a
    // comma as two merged headers.
    if (/^[ -~]{1,256}$/.test(agent) && agent === agent.trim() && !agent.includes(",")) {
      headers["X-Agent-Id"] = agent;
    }
    return token ? { ...headers, Authorization: `Bearer ${token}` } : headers;
  }

  /** Return the address of `acp dev`. */
  #devAddress(): string {
    let socket: string | undefined;
    try {
      socket = findDevSocket();
    } catch (cause) {
      throw new SidecarUnreachableError(`the search for a sidecar failed (${describe(cause)}). Set ACP_SIDECAR`, { cause });
    }
    if (socket === undefined) {
      throw new SidecarUnreachableError("no sidecar was found. Run acp dev in the project's directory, or set ACP_SIDECAR");
    }
    this.#warn(`using the development cluster at ${socket}. In production, set ACP_SIDECAR`);
    return `unix:${socket}`;
  }
}

/** Return the error for a response that the sidecar's API does not define. */
export function malformedResponse(): PermitUnavailableError {
  return new PermitUnavailableError("the response is not from a sidecar. Check the sidecar's address");
}

/** Parse the JSON text of an object in a response, or throw `PermitUnavailableError`. */
export function parseObject(text: string): Record<string, unknown> {
  let value: unknown;
  try {
    value = JSON.parse(text);
  } catch {
    throw malformedResponse();
  }
  if (!isObject(value)) {
    throw malformedResponse();
  }
  return value;
}

function parseAddress(address: string): Address {
  const [, path] = /^unix:(.+)$/s.exec(address) ?? [];
  if (path !== undefined) {
    const socketPath = absolutePath(path);
    if (Buffer.byteLength(socketPath) > MAX_SOCKET_PATH_BYTES) {
      throw new CallerError(
        `The socket path ${socketPath} is longer than ${MAX_SOCKET_PATH_BYTES} bytes. Use a shorter symbolic link to it.`,
      );
    }
    return { socketPath };
  }
  if (/^https:\/\/(\[[\da-fA-F:.]+\]|[\w.-]+)(:[1-9]\d*)?(\/[\w.~-]+)*\/?$/.test(address) && URL.canParse(address)) {
    return new URL(address);
  }
  const [, bracketed, plain, port] = /^(?:\[([\da-f:.]+)\]|([\w.-]+)):(\d{1,5})$/i.exec(address) ?? [];
  if (!(Number(port) > 0 && Number(port) < 2 ** 16)) {
    throw new CallerError(
      `${JSON.stringify(address)} is not a valid sidecar address. Use unix:PATH, HOST:PORT or https://HOST[:PORT][/PATH].`,
    );
  }
  return { host: bracketed ?? plain, port: Number(port) };
}

/** Return the options that direct a request to a target of the sidecar's API. */
function destination(address: Address, target: string): RequestOptions {
  if (!(address instanceof URL)) {
    return { ...address, path: target };
  }
  // By default, NODE_TLS_REJECT_UNAUTHORIZED=0 would let any server on the way collect the token and allow calls.
  return { ...urlToHttpOptions(address), path: address.pathname.replace(/\/$/, "") + target, rejectUnauthorized: true };
}

function unreachable(address: Address, cause: unknown): SidecarUnreachableError {
  const failure = (place: string, advice: string) =>
    new SidecarUnreachableError(`the request to the sidecar at ${place} failed (${describe(cause)}). ${advice}`, { cause });
  if (address instanceof URL) {
    const advice = "Check the address, the proxy and its sidecar. To trust a private certificate authority, set NODE_EXTRA_CA_CERTS";
    return failure(address.href, advice);
  }
  const place = "socketPath" in address ? `unix:${address.socketPath}` : `${address.host}:${address.port}`;
  return failure(place, "Check that acp dev, acp up or acp sidecar is running");
}

/** Call `listener` when a signal is aborted, until the returned function is called. */
function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  // Node.js warns of a leak if more than ten simultaneous calls listen to one signal. A derived signal has its own count.
  const derived = signal && AbortSignal.any([signal]);
  derived?.addEventListener("abort", listener);
  return () => derived?.removeEventListener("abort", listener);
}

/**
 * Send a request, and repeat it once if the sidecar had stopped waiting for it (RFC 9110, section 15.5.9).
 *
 * A busy event loop can let seconds pass between connecting and sending. The sidecar then responds with status 408 and
 * closes the connection, so the write can fail before that status is read. In both cases, it has not seen the request.
 */
async function deliver(options: RequestOptions, body: string | undefined, signal: AbortSignal): Promise<IncomingMessage> {
  try {
    const response = await respond(options, body, signal);
    if (response.statusCode !== 408) {
      return response;
    }
    response.destroy();
  } catch (error) {
    if (!(isObject(error) && error.code === "EPIPE" && error.syscall === "write")) {
      throw error;
    }
  }
  return await respond(options, body, signal);
}

async function respond(options: RequestOptions, body: string | undefined, signal: AbortSignal): Promise<IncomingMessage> {
  const request = options.protocol === "https:" ? httpsRequest : httpRequest;
  for (;;) {
    try {
      return await new Promise((resolve, reject) => {
        request({ ...options, signal }, resolve)
          .on("error", reject)
          .end(body);
      });
    } catch (error) {
      // Linux refuses a connection to a Unix socket whose backlog is full. Nothing was sent, so a retry is safe.
      if (!(isObject(error) && error.code === "EAGAIN" && error.syscall === "connect")) {
        throw error;
      }
    }
    await sleep(2 * BACKLOG_RETRY_MS * Math.random(), undefined, { signal });
  }
}

async function read(response: IncomingMessage): Promise<string> {
  const chunks: Buffer[] = [];
  let size = 0;
  for await (const chunk of response as AsyncIterable<Buffer>) {
    size += chunk.length;
    if (size > MAX_RESPONSE_BYTES) {
      throw malformedResponse();
    }
    chunks.push(chunk);
  }
  return Buffer.concat(chunks).toString();
}

function describe(error: unknown): string {
  // If a host has several addresses, the error has a code and no message.
  return String(isObject(error) ? error.message || error.code : error);
}
