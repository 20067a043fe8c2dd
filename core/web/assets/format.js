// Formats numbers, times and message content for display.

import { h } from "./dom.js";

const MAX_HIGHLIGHTED_CHARS = 200_000;
const MAX_DUMPED_BYTES = 4096;
const MAX_INDENT = 32;

export const number = (value) => value.toLocaleString("en");
export const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 }).format;
export const rate = (value) => `${value.toLocaleString("en", { maximumFractionDigits: value < 100 ? 1 : 0 })}/s`;
export const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
// The Swedish locale formats the local time in the order of ISO 8601.
export const dateTime = (millis) => (millis ? new Date(millis).toLocaleString("sv") : null);

export function bytes(count) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(count, 1)) / 10));
  return `${Number((count / 1024 ** power).toFixed(1))} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** Formats a time that can be much shorter than a second. */
export function latency(millis) {
  if (millis >= 60_000) return duration(millis / 1000);
  const [value, unit] = millis >= 1000 ? [millis / 1000, "s"] : millis >= 1 || millis === 0 ? [millis, "ms"] : [millis * 1000, "µs"];
  return `${Number(value.toFixed(value < 10 ? 1 : 0))} ${unit}`;
}

export function duration(seconds) {
  const parts = [[seconds / 86400, "d"], [(seconds / 3600) % 24, "h"], [(seconds / 60) % 60, "min"], [seconds % 60, "s"]];
  const significant = parts.slice(parts.findIndex(([value]) => value >= 1)).slice(0, 2);
  return significant.map(([value, unit]) => `${Math.floor(value)} ${unit}`).join(" ");
}

/** Returns the JMS type and the text of a property value. */
export function typedValue(value) {
  if (value === null) return ["null", "null"];
  const [type, content] = typeof value === "object" ? Object.entries(value)[0] : [typeof value, value];
  return [type === "number" ? "int" : type, String(content)];
}

/** Returns the type of a message body, and its content as either `text` or `binary`. */
export function decodeBody(body) {
  if (body === "empty") return { type: "empty", text: "" };
  const [type, content] = Object.entries(body)[0];
  if (type === "text") return { type, text: content ?? "" };
  if (type === "map" || type === "stream") return { type, text: JSON.stringify(content) };
  const binary = Uint8Array.from(atob(content), (character) => character.charCodeAt(0));
  const text = new TextDecoder().decode(binary);
  return /[\0-\b\x0e-\x1f\ufffd]/.test(text) ? { type, binary } : { type, text };
}

export function hexDump(binary) {
  const lines = [];
  for (let offset = 0; offset < Math.min(binary.length, MAX_DUMPED_BYTES); offset += 16) {
    const row = [...binary.subarray(offset, offset + 16)];
    const hex = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const text = String.fromCharCode(...row).replace(/[^ -~]/g, ".");
    lines.push(`${offset.toString(16).padStart(4, "0")}  ${hex.padEnd(47)}  ${text}`);
  }
  return lines.join("\n") + (binary.length > MAX_DUMPED_BYTES ? "\n… (truncated)" : "");
}

/**
 * Splits JSON into its tokens. Returns null for other text, and for very long text.
 * Formatting works on tokens instead of the parsed value, because parsing rounds 64-bit numbers.
 */
export function jsonTokens(text) {
  if (text.length > MAX_HIGHLIGHTED_CHARS) return null;
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  return text.match(/"(?:[^"\\]|\\.)*"|\{\}|\[\]|[{}[\],:]|[^\s{}[\],:]+/g);
}

/** Adds line breaks and indentation to `tokens`. `render` gets each key and each scalar. */
export function indent(tokens, render = (token) => token) {
  let depth = 0;
  const newline = (change) => "\n" + "  ".repeat(Math.min((depth += change), MAX_INDENT));
  return tokens.map((token, index) => {
    if (token === "{" || token === "[") return token + newline(1);
    if (token === "}" || token === "]") return newline(-1) + token;
    if (token === ",") return token + newline(0);
    if (token === ":") return ": ";
    return render(token, tokens[index + 1] === ":");
  });
}

/** Indents and highlights JSON. Other text is returned unchanged. */
export function highlight(text) {
  if (text.length > MAX_HIGHLIGHTED_CHARS) return `${text.slice(0, MAX_HIGHLIGHTED_CHARS)}… (truncated)`;
  const tokens = jsonTokens(text);
  const render = (token, isKey) => h(isKey ? "span.json-key" : token.startsWith('"') ? "span.json-string" : "span.json-literal", token);
  return tokens ? indent(tokens, render) : text;
}
