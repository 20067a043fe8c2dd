// The actions that change messages and destinations. `source` is the API path of a queue, topic or
// subscription.

import { request, withQuery } from "./shared/api.js";
import { h } from "./shared/dom.js";
import { download } from "./shared/download.js";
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

const stopped = (verb) => `Cancelled. The broker stops after its current batch. What it has ${verb} until then stays ${verb}.`;

function report(verb, result, filter) {
  if (filter.entries && result.matched + result.unreadable === 0) {
    return toast("Nothing was changed. The message is gone, or the broker has restarted since the list was loaded.", "warning");
  }
  const reasons = Object.entries(SKIP_REASONS).filter(([key]) => result[key] > 0);
  const skipped = reasons.map(([key, reason]) => `${number(result[key])} ${reason}`).join(", ");
  const text = `${verb} ${plural(result.done, "message")}.${skipped && ` Skipped: ${skipped}.`}`;
  toast(text, skipped || result.done === 0 ? "warning" : "success");
}

function describe({ entries, cause, selector }) {
  if (entries) return "this message";
  const conditions = [cause != null && [" with the cause ", h("code", cause)], selector && [" that match ", h("code", selector)]];
  return [h("strong", "all messages"), conditions];
}

export async function retry(source, filter) {
  report("Retried", await request("POST", `${source}/retry`, filter), filter);
  closeDialogs();
  announceChange();
}

export function purge(source, name, filter) {
  ask({
    title: `Delete messages from ${name}`,
    content: h("p", "The broker permanently deletes ", describe(filter), ". Messages in flight are skipped."),
    confirm: "Delete permanently",
    style: "destructive",
    cancelled: stopped("deleted"),
    submit: async (_, signal) => report("Deleted", await request("POST", `${source}/purge`, filter, signal), filter),
  });
}

function transfer(source, name, filter, copy) {
  const [verb, done] = copy ? ["Copy", "Copied"] : ["Move", "Moved"];
  ask({
    title: `${verb} messages from ${name}`,
    content: [
      h("p", "The broker appends ", describe(filter), " to the target, and ", copy ? "keeps" : "removes", " the originals."),
      field("Target", "to", { required: true, placeholder: "orders.review or topic://prices" }),
    ],
    confirm: `${verb} messages`,
    cancelled: stopped(done.toLowerCase()),
    async submit({ to }, signal) {
      report(done, await request("POST", `${source}/move`, { to: to.trim(), copy, filter }, signal), filter);
    },
  });
}

export const move = (source, name, filter) => transfer(source, name, filter, false);
export const copy = (source, name, filter) => transfer(source, name, filter, true);

/** Saves the selected messages of a queue in one file, which `corriere import` accepts. */
export function save(source, name, { entries, selector, cause }) {
  return download(withQuery(`${source}/export`, { entry: entries?.[0], selector, cause }), name, "jsonl");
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

export function editAndRetry(source, name, message, filter) {
  const advice = ["Replace it with ", h("code", "corriere retry --file"), "."];
  const lead = h("p", "The edited message replaces this dead letter. The original is downloaded first, and ", h("code", "corriere import"), " puts it back.");
  let isSaved = false;
  async function submit(edit) {
    // The broker cannot know whether the consumer will accept the edit.
    if (!isSaved) await save(source, name, filter);
    isSaved = true;
    const result = await request("POST", `${source}/retry-edited`, { entry: filter.entries[0], id: message.id, ...edit });
    const reason = Object.keys(SKIP_REASONS).find((key) => result[key] > 0);
    // An error keeps the dialog open, and with it the user's edit.
    if (reason) throw new Error(`Nothing was changed. The message is ${SKIP_REASONS[reason]}.`);
    report("Retried", result, filter);
  }
  askForEdit(message, advice, submit, lead);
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
    cancelled: "Cancelled. The message is not sent, unless the broker had already accepted it.",
    async submit({ text, properties, correlation, replyTo, priority, seconds, persistent }, signal) {
      const message = {
        body: { text },
        properties: parseProperties(properties),
        correlation_id: correlation || null,
        reply_to: replyTo.trim() || null,
        priority: Number(priority),
        persistent: Boolean(persistent),
      };
      await request("POST", `${source}/messages`, { messages: [message], time_to_live_ms: seconds * 1000 || null }, signal);
      toast("Sent 1 message.");
    },
  });
}
