// Small components that several pages use.

import { path } from "./api.js";
import { h } from "./dom.js";

const TOAST_MILLIS = 6000;

export const link = (label, ...segments) => h("a", { href: `#/${path(...segments)}` }, label);
export const badge = (label, tone = "neutral", title) => h(`span.badge.${tone}`, { title }, label);
export const code = (text) => (text ? h("code", text) : null);
export const empty = (text) => h("p.empty", text);
export const notice = (tone, title, text) => h(`div.notice.${tone}`, title && h("strong", title), text);
export const card = (title, tools, ...content) => h("section.card", h("header", h("h2", title), tools), content);
export const tile = (label, value, note) => h("div.tile", h("span", label), h("strong", value), h("small", note));

/** Shows a text of the API, in which a pair of backticks encloses code. */
export const withCode = (text) => text.split(/`([^`\n]*)`/).map((part, index) => (index % 2 === 1 ? h("code", part || '""') : part));

export function heading(title, subtitle, ...actions) {
  return h("header.heading", h("div", h("h1", title), h("p", subtitle)), h("div.actions", actions));
}

/** Creates a list of `[label, value]` pairs, omitting the pairs that have no value. */
export function facts(pairs) {
  return h("dl", pairs.filter(([, value]) => value != null).map(([label, value]) => [h("dt", label), h("dd", value)]));
}

export function toast(text, tone = "success") {
  const element = notice(tone, null, text);
  const toasts = document.getElementById("toasts");
  // Only a popover that is shown after an open dialog appears in front of it.
  toasts.popover = "manual";
  toasts.hidePopover();
  toasts.showPopover();
  toasts.append(element);
  setTimeout(() => element.remove(), TOAST_MILLIS);
}

/** Makes the current page reload its data after the user has changed something. */
export function announceChange() {
  dispatchEvent(new Event("datachange"));
}

/**
 * Runs `action` unless `control` is still busy with an earlier one. The attribute `disabled` would
 * take away the keyboard's focus.
 */
async function runOnce(control, action) {
  if (control.ariaDisabled) return;
  control.ariaDisabled = "true";
  try {
    await action();
  } finally {
    control.ariaDisabled = null;
  }
}

const reportFailure = (error) => toast(withCode(error.message), "danger");

/**
 * Creates a button that is disabled while its `action` runs, and that reports a failure of the
 * action.
 */
export function button(label, action, style = "plain") {
  const onclick = ({ currentTarget }) => runOnce(currentTarget, action).catch(reportFailure);
  return h(`button.${style}`, { type: "button", onclick }, label);
}

export function field(label, name, attributes = {}, tag = "input") {
  const input = h(tag, { name, autocomplete: "off", spellcheck: "false", ...attributes });
  return attributes.type === "checkbox" ? h("label.check", input, label) : h("label", label, input);
}

/** Creates a form that passes its values to `submit` and displays the error if `submit` fails. */
export function form(content, buttons, submit) {
  const failure = h("div", { role: "alert" });
  const showFailure = (error) => failure.replaceChildren(notice("danger", null, withCode(error.message)));
  function onsubmit(event) {
    event.preventDefault();
    runOnce(event.submitter, () => submit(Object.fromEntries(new FormData(event.target)))).catch(showFailure);
  }
  return h("form.fields", { onsubmit }, content, failure, h("div.actions", buttons));
}

export function openDialog(style, title, ...content) {
  const dialog = h(`dialog.${style}`, { "aria-label": title, onclose: () => dialog.remove() }, content);
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/** Closes the newest dialog first, so that each one can return the focus to what opened it. */
export function closeDialogs() {
  for (const dialog of [...document.querySelectorAll("dialog")].reverse()) dialog.close();
}

/**
 * Opens a dialog that asks for input or a confirmation, and then calls `submit` to make the change.
 *
 * The user can close the dialog while `submit` runs. A change that can be stopped supplies the text
 * `cancelled`, and obeys the signal that is the second argument of `submit`. Any other change
 * continues, and the page says so.
 */
export function ask({ title, content, confirm, style = "primary", cancelled, submit }) {
  const cancellation = new AbortController();
  const cancel = h("button", { type: "button", onclick: () => dialog.close() }, "Cancel");
  let isRunning = false;

  async function run(values) {
    isRunning = true;
    if (!cancelled) cancel.textContent = "Close";
    try {
      await submit(values, cancellation.signal);
      if (dialog.open) closeDialogs();
    } catch (error) {
      if (dialog.open) throw error;
      if (!cancellation.signal.aborted) reportFailure(error);
    } finally {
      isRunning = false;
      cancel.textContent = "Cancel";
    }
    announceChange();
  }

  const dialog = openDialog("prompt", title, h("h2", title), form(content, [cancel, h(`button.${style}`, confirm)], run));
  dialog.addEventListener("close", () => {
    if (!isRunning) return;
    if (cancelled) cancellation.abort();
    toast(cancelled ?? `“${title}” has already started, and continues.`, "warning");
  });
}
