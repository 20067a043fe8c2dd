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
  document.getElementById("toasts").append(element);
  setTimeout(() => element.remove(), TOAST_MILLIS);
}

/** Makes the current page reload its data after the user has changed something. */
export function announceChange() {
  dispatchEvent(new Event("datachange"));
}

/**
 * Creates a button that is disabled while its `action` runs, and that reports a failure of the
 * action.
 */
export function button(label, action, style = "plain") {
  async function onclick({ currentTarget }) {
    try {
      const result = action();
      currentTarget.disabled = result instanceof Promise;
      await result;
    } catch (error) {
      toast(withCode(error.message), "danger");
    }
    currentTarget.disabled = false;
  }
  return h(`button.${style}`, { type: "button", onclick }, label);
}

export function field(label, name, attributes = {}, tag = "input") {
  const input = h(tag, { name, autocomplete: "off", spellcheck: "false", ...attributes });
  return attributes.type === "checkbox" ? h("label.check", input, label) : h("label", label, input);
}

/** Creates a form that passes its values to `submit` and displays the error if `submit` fails. */
export function form(content, buttons, submit) {
  const failure = h("div", { role: "alert" });
  async function onsubmit(event) {
    event.preventDefault();
    event.submitter.disabled = true;
    try {
      await submit(Object.fromEntries(new FormData(event.target)));
    } catch (error) {
      failure.replaceChildren(notice("danger", null, withCode(error.message)));
    }
    event.submitter.disabled = false;
  }
  return h("form.fields", { onsubmit }, content, failure, h("div.actions", buttons));
}

export function openDialog(style, title, ...content) {
  const dialog = h(`dialog.${style}`, { "aria-label": title, onclose: () => dialog.remove() }, content);
  document.body.append(dialog);
  dialog.showModal();
}

export function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
}

/**
 * Opens a dialog that asks for input or a confirmation, and then calls `submit` to make the change.
 */
export function ask({ title, content, confirm, style = "primary", submit }) {
  const cancel = h("button", { type: "button", onclick: ({ target }) => target.closest("dialog").close() }, "Cancel");
  const body = form(content, [cancel, h(`button.${style}`, confirm)], async (values) => {
    await submit(values);
    closeDialogs();
    announceChange();
  });
  openDialog("prompt", title, h("h2", title), body);
}
