// Displays and edits a message in the JSON form that both APIs use.

import { h } from "./dom.js";
import { bytes, dateTime, decodeBody, hexDump, highlight, indent, jsonTokens, typedValue } from "./format.js";
import { ask, badge, closeDialogs, code, facts, field, openDialog } from "./widgets.js";

/**
 * Opens a drawer with a message. `size` is in bytes, and `details` are further `[label, value]`
 * pairs.
 */
export function showMessage(message, { title, actions, lead, size, details = [] }) {
  const { type, text, binary } = decodeBody(message.body);
  const properties = Object.entries(message.properties).map(([key, value]) => {
    const [valueType, valueText] = typedValue(value);
    return [key, [valueText, " ", badge(valueType)]];
  });
  const close = h("button", { onclick: closeDialogs, autofocus: true }, "Close");
  openDialog(
    "drawer",
    "Message",
    h("header.heading", h("h2", title), h("div.actions", actions, close)),
    lead,
    h("h3", size == null ? `Body (${type})` : `Body (${type}, ${bytes(size)})`),
    h("pre", binary ? hexDump(binary) : highlight(text)),
    h("h3", "Headers"),
    facts([
      ["Message ID", code(message.id)],
      ["Destination", message.destination],
      ["Sent", dateTime(message.timestamp)],
      ["Expires", dateTime(message.expiration)],
      ["Delivery mode", message.persistent ? "Persistent" : "Non-persistent"],
      ["Priority", message.priority],
      ["Correlation ID", message.correlation_id],
      ["Reply to", message.reply_to],
      ["Type", message.type],
      ...details,
    ]),
    properties.length > 0 && [h("h3", "Properties"), facts(properties)],
  );
}

/** Parses what the user has typed as `subject`. */
export function parseJson(text, subject) {
  // Numbers are passed on as typed, so that a long is not rounded and 1.0 remains a double.
  const keepNumber = (_, value, context) => (typeof value === "number" && context ? JSON.rawJSON(context.source) : value);
  try {
    return JSON.parse(text, keepNumber);
  } catch (error) {
    throw new Error(`${subject} not valid JSON: ${error.message}`);
  }
}

export function parseProperties(text) {
  const json = text.trim() || "{}";
  if (!json.startsWith("{")) throw new Error('The properties must be a JSON object, such as `{"region": "eu"}`.');
  return parseJson(json, "The properties are");
}

/** Returns whether `text` is a JSON object or array. A scalar may as well be plain text. */
function isJsonDocument(text) {
  try {
    return JSON.parse(text) instanceof Object;
  } catch {
    return false;
  }
}

/** Returns the body of the same type as `original` that has `text`. */
function withText(original, text) {
  if ("text" in original) return { text };
  return { bytes: btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("")) };
}

/**
 * Asks for changes to a message, and passes them to `submit`. `advice` is shown if the body cannot
 * be edited here. The optional `lead` comes before the fields.
 */
export function askForEdit(message, advice, submit, lead) {
  // Other bodies cannot pass through a text area without being changed. Brokers without a text type
  // hold JSON as bytes.
  const { type, text: original } = decodeBody(message.body);
  const body = ["text", "bytes"].includes(type) && original != null && field("Body", "text", { rows: 12 }, "textarea");
  const input = body && body.querySelector("textarea");
  const isJson = input && isJsonDocument(original);
  const tokens = isJson && jsonTokens(original);
  if (input) input.value = tokens ? indent(tokens).join("") : original;
  // A text area normalises line breaks, so an edit is detected by comparing with what it shows.
  const shown = input && input.value;

  function editedBody() {
    if (!input || input.value === shown) return null;
    if (isJson) parseJson(input.value, "The body is");
    // The indentation is only for the editor. A consumer may rely on a body of one line.
    const compact = isJson && !original.includes("\n") && jsonTokens(input.value)?.join("");
    return withText(message.body, compact || input.value);
  }

  ask({
    title: "Edit and retry",
    content: [
      lead,
      body || h("p", "This body cannot be edited as text. ", advice),
      field("Properties to set (JSON object)", "properties", { rows: 2, placeholder: '{"region": "eu"}' }, "textarea"),
      field("Properties to remove (comma-separated)", "removed"),
    ],
    confirm: "Retry with changes",
    submit: ({ properties, removed }) =>
      submit({
        body: editedBody(),
        set_properties: parseProperties(properties),
        remove_properties: removed.split(",").map((name) => name.trim()).filter(Boolean),
      }),
  });
}
