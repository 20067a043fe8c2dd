// Displays and edits a message in the JSON form that both APIs use.

import { h } from "./dom.js";
import { bytes, dateTime, decodeBody, hexDump, highlight, typedValue } from "./format.js";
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

export const parseProperties = (text) => parseJson(text || "{}", "The properties are");

/** Returns the body of the same type as `original` that has `text`. */
function withText(original, text) {
  if ("text" in original) return { text };
  return { bytes: btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("")) };
}

/**
 * Asks for changes to a message, and passes them to `submit`. `advice` is shown if the body cannot
 * be edited here.
 */
export function askForEdit(message, advice, submit) {
  // Other bodies cannot pass through a text area without being changed. Brokers without a text type
  // hold JSON as bytes.
  const { type, text: original } = decodeBody(message.body);
  const body = ["text", "bytes"].includes(type) && original != null && field("Body", "text", { rows: 12 }, "textarea");
  const input = body && body.querySelector("textarea");
  if (input) input.value = original;
  // A text area normalises line breaks, so an edit is detected by comparing with what it shows.
  const shown = input && input.value;
  ask({
    title: "Edit and retry",
    content: [
      body || h("p", "This body cannot be edited as text. ", advice),
      field("Properties to set (JSON object)", "properties", { rows: 2, placeholder: '{"region": "eu"}' }, "textarea"),
      field("Properties to remove (comma-separated)", "removed"),
    ],
    confirm: "Retry with changes",
    submit: ({ properties, removed }) =>
      submit({
        body: input && input.value !== shown ? withText(message.body, input.value) : null,
        set_properties: parseProperties(properties),
        remove_properties: removed.split(",").map((name) => name.trim()).filter(Boolean),
      }),
  });
}
