// The actions that change messages and destinations. `source` is the API path of a queue, topic or
// subscription.

import { request } from "./shared/api.js";
import { h } from "./shared/dom.js";
import { number, plural } from "./shared/format.js";
import { askForEdit, parseProperties } from "./shared/message.js";
import { announceChange, ask, closeDialogs, field, toast } from "./shared/widgets.js";

const SKIP_REASONS = {
  skipped: "in flight or already removed",
  without_destination: "without a destination or subscriber",
  rejected_full: "rejected because the broker is full",
  denied: "not permitted",
  unreadable: "unreadable",
};

function report(verb, result) {
  const reasons = Object.entries(SKIP_REASONS).filter(([key]) => result[key] > 0);
  const skipped = reasons.map(([key, reason]) => `${number(result[key])} ${reason}`).join(", ");
  const text = `${verb} ${plural(result.done, "message")}.${skipped && ` Skipped: ${skipped}.`}`;
  toast(text, skipped || result.done === 0 ? "warning" : "success");
}

function describe({ ids, cause, selector }) {
  if (ids) return "this message";
  const conditions = [cause != null && [" with the cause ", h("code", cause)], selector && [" that match ", h("code", selector)]];
  return [h("strong", "all messages"), conditions];
}

export async function retry(source, filter) {
  report("Retried", await request("POST", `${source}/retry`, filter));
  closeDialogs();
  announceChange();
}

export function purge(source, name, filter) {
  ask({
    title: `Delete messages from ${name}`,
    content: h("p", "The broker permanently deletes ", describe(filter), ". Messages in flight are skipped."),
    confirm: "Delete permanently",
    style: "destructive",
    submit: async () => report("Deleted", await request("POST", `${source}/purge`, filter)),
  });
}

export function move(source, name, filter) {
  ask({
    title: `Move messages from ${name}`,
    content: [
      h("p", "The broker appends ", describe(filter), " to the target."),
      field("Target", "to", { required: true, placeholder: "orders.review or topic://prices" }),
      field("Keep the originals (copy)", "copy", { type: "checkbox" }),
    ],
    confirm: "Move messages",
    async submit({ to, copy }) {
      report(copy ? "Copied" : "Moved", await request("POST", `${source}/move`, { to, copy: Boolean(copy), filter }));
    },
  });
}

/** Deletes a queue, topic or subscription after a confirmation, and returns to the list. */
export function remove(source, name, consequence) {
  ask({
    title: `Delete ${name}`,
    content: h("p", consequence),
    confirm: "Delete permanently",
    style: "destructive",
    async submit() {
      await request("DELETE", source);
      toast(`Deleted ${name}.`);
      location.hash = `#/${source.split("/")[0]}`;
    },
  });
}

export function editAndRetry(source, message) {
  const advice = ["Replace it with ", h("code", "corriere retry --file"), "."];
  askForEdit(message, advice, async (edit) => {
    report("Retried", await request("POST", `${source}/retry-edited`, { id: message.send_id ?? message.id, ...edit }));
  });
}

export function send(source, name) {
  ask({
    title: `Send a message to ${name}`,
    content: [
      field("Body", "text", { rows: 7 }, "textarea"),
      field("Properties (JSON object)", "properties", { rows: 2, placeholder: '{"region": "eu"}' }, "textarea"),
      h(
        "div.pairs",
        field("Correlation ID", "correlation"),
        field("Reply to", "replyTo"),
        field("Priority", "priority", { type: "number", min: 0, max: 9, value: 4, required: true }),
        field("Time to live (seconds)", "seconds", { type: "number", min: 1, placeholder: "Unlimited" }),
      ),
      field("Persistent", "persistent", { type: "checkbox", checked: true }),
    ],
    confirm: "Send",
    async submit({ text, properties, correlation, replyTo, priority, seconds, persistent }) {
      const message = {
        body: { text },
        properties: parseProperties(properties),
        correlation_id: correlation || null,
        reply_to: replyTo || null,
        priority: Number(priority),
        persistent: Boolean(persistent),
      };
      await request("POST", `${source}/messages`, { messages: [message], time_to_live_ms: seconds * 1000 || null });
      toast("Sent 1 message.");
    },
  });
}
