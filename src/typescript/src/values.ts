/** Writes values as JSON without changing them. `JSON.stringify` would show voters `null` in place of `NaN`. */

import { CallerError, InvalidToolCallError } from "./errors.js";

/** The sidecar's bound on the nesting of a request. Here it also ends the walk through a value that contains itself. */
const MAX_DEPTH = 64;

/** Return whether a value is an object other than an array. */
export function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

/** Throw `CallerError` if `options` has an unknown key. JavaScript callers have no compiler to report a misspelling. */
export function requireKnownOptions(options: object, known: readonly string[]): void {
  if (!isObject(options)) {
    throw new CallerError(`The options must be an object with the keys ${known.join(", ")}.`);
  }
  const unknown = Object.keys(options).find((key) => !known.includes(key));
  if (unknown !== undefined) {
    throw new CallerError(`The option ${unknown} is unknown. Use one of ${known.join(", ")}.`);
  }
}

/**
 * Return the JSON text of a plain object. Each property is read once. A property whose value is `undefined` is omitted.
 *
 * @param values - The object.
 * @param name - The name of the object in error messages, such as `arguments`.
 * @throws InvalidToolCallError if the text would not parse to an equal value.
 */
export function exactJson(values: unknown, name: string): string {
  if (!isObject(values)) {
    throw new InvalidToolCallError(`The ${name} of a tool call must be an object. For none, pass {}.`);
  }
  return write(values, name, 0);
}

/** Return the canonical JSON (RFC 8785) of a value from `JSON.parse`. */
export function canonicalJson(value: unknown): string {
  if (isObject(value)) {
    const keys = Object.keys(value).sort();
    return `{${keys.map((key) => `${JSON.stringify(key)}:${canonicalJson(value[key])}`).join(",")}}`;
  }
  return Array.isArray(value) ? `[${value.map(canonicalJson).join(",")}]` : JSON.stringify(value);
}

/** Return the JSON text of a part of a transcript. A truncated tool result can end in half of a surrogate pair. */
export function wellFormedJson(value: unknown): string {
  return JSON.stringify(value, (_key, item: unknown) => (typeof item === "string" ? item.toWellFormed() : item));
}

function write(value: unknown, place: string, depth: number): string {
  if (value === null || typeof value === "boolean") {
    return String(value);
  }
  if (typeof value === "string") {
    return writeString(value, place);
  }
  if (typeof value === "number") {
    return writeNumber(value, place);
  }
  if (typeof value !== "object") {
    throw unsupported(place, `a value of type ${typeof value}. Use only JSON values`);
  }
  if (depth >= MAX_DEPTH) {
    throw unsupported(place, `itself, or more than ${MAX_DEPTH} levels of nesting`);
  }
  return Array.isArray(value) ? writeArray(value, place, depth) : writeObject(value, place, depth);
}

function writeString(value: string, place: string): string {
  if (!value.isWellFormed()) {
    throw unsupported(place, "a lone surrogate. Use valid Unicode text");
  }
  return JSON.stringify(value);
}

function writeNumber(value: number, place: string): string {
  if (!Number.isFinite(value)) {
    throw unsupported(place, "NaN or an infinite number. Send it as a string");
  }
  const text = Object.is(value, -0) ? "-0.0" : String(value);
  // JavaScript writes 2 ** 60 as 1152921504606847000, which other languages read as a different integer.
  if (/^-?\d+$/.test(text) && BigInt(text) !== BigInt(value)) {
    throw unsupported(place, "an integer that JSON would round. Send it as a string");
  }
  return text;
}

function writeArray(value: unknown[], place: string, depth: number): string {
  if (Reflect.ownKeys(value).length !== value.length + 1) {
    throw unsupported(place, "an array with empty slots or additional properties. Use a plain array");
  }
  return `[${Array.from(value, (item) => write(item, place, depth + 1)).join(",")}]`;
}

function writeObject(value: object, place: string, depth: number): string {
  // The test does not name Object.prototype, because a test runner or a `vm` context can have its own.
  const prototype: unknown = Object.getPrototypeOf(value);
  if (prototype !== null && Object.getPrototypeOf(prototype) !== null) {
    throw unsupported(place, "an instance of a class, such as a Date or a Map. Convert it to JSON values");
  }
  const entries = Object.entries(value);
  if (Reflect.ownKeys(value).length !== entries.length) {
    throw unsupported(place, "a symbol key or a property that is not enumerable. Use a plain object");
  }
  const members = [];
  for (const [key, item] of entries) {
    // A tool that merges such an object would inherit properties that no policy has looked for.
    if (key === "__proto__") {
      throw unsupported(place, "the key __proto__. Use another name");
    }
    // Deeper keys can be data, which an error message must not contain.
    const itemPlace = depth === 0 ? `${place}.${key.slice(0, 80)}` : place;
    if (item !== undefined) {
      members.push(`${writeString(key, place)}:${write(item, itemPlace, depth + 1)}`);
    }
  }
  return `{${members.join(",")}}`;
}

function unsupported(place: string, content: string): InvalidToolCallError {
  return new InvalidToolCallError(`The value of ${place} cannot be shown to voters, because it contains ${content}.`);
}
