// The conditions of a search. A `filter` can have free text as `search`, and exact `conditions` in
// the form of the API. A field's value stays JSON text throughout, so a number keeps its digits.

import { path } from "./shared/api.js";
import { h } from "./shared/dom.js";
import { closeDialogs } from "./shared/widgets.js";

const STRING = String.raw`"(?:[^"\\\0-\x1f]|\\["\\/bfnrt]|\\u[\da-fA-F]{4})*"`;
/** A line of a payload as the dialog formats it, such as `"customer": 42,`. */
const FIELD_LINE = new RegExp(String.raw`(${STRING}): (${STRING}|-?\d[\d.eE+-]*|true|false|null),?`, "g");

/** The fields of the message that was opened last. They tell where a copied line was nested. */
let lastFields = [];

const pointerStep = (key) => `/${String(key).replaceAll("~", "~0").replaceAll("/", "~1")}`;

export const hasConditions = ({ search, conditions = [] }) => search != null || conditions.length > 0;

/** Returns the location of the search page: `search/TEXT`, and a segment for each condition. */
export function searchLocation({ search, conditions = [] }) {
  if (!hasConditions({ search, conditions })) return "#/messages";
  const segments = new Set(conditions.map((it) => JSON.stringify(it)));
  return `#/${path("messages", "search", search ?? "", ...segments)}`;
}

/** Returns the condition in a segment of a location, or null if the segment is invalid. */
function parseCondition(segment) {
  const areStrings = (...values) => values.every((it) => typeof it === "string");
  try {
    const condition = JSON.parse(segment);
    const { search, group, property, field } = condition;
    const isValid = areStrings(search ?? group) || areStrings(property?.name, property?.text) || areStrings(field?.pointer, field?.json);
    return isValid && Object.keys(condition).length === 1 ? condition : null;
  } catch {
    return null;
  }
}

/**
 * Returns the filter for the segments of a location that follow `search`, or null if a segment is
 * invalid. Anyone can write a link, so the segments are untrusted.
 */
export function filterOf([text, ...segments]) {
  const conditions = segments.map(parseCondition);
  return conditions.includes(null) ? null : { search: text || null, conditions };
}

/**
 * Returns `filter` with what the operator has typed. Lines that were copied from a dialog become
 * exact conditions. As text they would find nothing, because the dialog has added spaces.
 */
export function withTyped({ conditions = [] }, text) {
  if (text.replace(FIELD_LINE, "").trim() !== "") return { search: text.trim(), conditions };

  const copied = [...text.matchAll(FIELD_LINE)].map(([, key, json]) => {
    const step = pointerStep(JSON.parse(key));
    const named = lastFields.filter((it) => it.pointer.endsWith(step));
    const source = named.find((it) => it.json === json) ?? named[0];
    return { field: { json, pointer: source?.pointer ?? step } };
  });
  return { conditions: [...conditions, ...copied] };
}

/** Returns `filter` with a clicked value, which replaces free text that it makes redundant. */
function withClicked({ search, conditions = [] }, condition) {
  const isRedundant = search == null || condition.group === search || condition.field?.json.includes(search);
  return { search: isRedundant ? null : search, conditions: [...conditions, condition] };
}

function describe({ search, group, property, field }) {
  if (field) return [field.pointer ? ["Field ", h("code", field.pointer)] : "Payload", " is ", h("code", field.json)];
  if (property) return ["Property ", h("code", property.name), " is ", h("code", property.text)];
  return group != null ? ["Group is ", h("code", group)] : ["Contains ", h("code", search)];
}

/** Shows the conditions of `filter`, if it has any. */
export function conditionList(filter, { isRemovable = false } = {}) {
  const { search, conditions = [] } = filter;

  function item(condition, remaining) {
    const label = h("span", describe(condition));
    const attributes = { href: searchLocation(remaining), "aria-label": `Remove: ${label.textContent}` };
    return h("li", label, isRemovable && h("a", attributes, "×"));
  }

  return hasConditions(filter) && h(
    "ul.conditions",
    { "aria-label": "Conditions" },
    search != null && item({ search }, { conditions }),
    conditions.map((it) => item(it, { search, conditions: conditions.filter((other) => other !== it) })),
  );
}

/** Suggests what to try after `filter` has found nothing. */
export function adviceOnNoMatch({ search, conditions }) {
  if (search != null && /[:,{[]\s/.test(search)) {
    return "A message's dialog adds spaces that the payload may not have. Search for one value, and then click it in a message.";
  }

  const last = conditions.findLast((it) => it.field);
  if (!last) return null;
  const wider = { search: last.field.json.replace(/^"(.+)"$/, "$1"), conditions: conditions.filter((it) => it !== last) };
  const link = h("a", { href: searchLocation(wider) }, "Search for the value as text");
  return ["A field must have exactly this value in exactly this place. ", link, ", and then click it in a message."];
}

/**
 * Yields the JSON Pointer and the element of each scalar in a payload that `highlight` has
 * formatted.
 */
function* scalarsIn(payload) {
  // The current key of each open object, and the current index of each open array.
  const keys = [];
  for (const node of [...payload.childNodes]) {
    const token = node.textContent.trim();
    if (node.className === "json-key") keys[keys.length - 1] = JSON.parse(token);
    else if (node instanceof Element) yield [keys.map(pointerStep).join(""), node];
    else if (token === "{") keys.push("");
    else if (token === "[") keys.push(0);
    else if (token === "}" || token === "]") keys.pop();
    else if (token === "," && typeof keys.at(-1) === "number") keys[keys.length - 1]++;
  }
}

/** Creates a link to the search for `filter` and `condition` together. */
export function valueLink(label, condition, filter = {}) {
  const href = searchLocation(withClicked(filter, condition));
  return h("a.value", { href, title: "Find the messages with exactly this value", draggable: "false", onclick: closeDialogs }, label);
}

/**
 * Turns the fields and properties in a message's `dialog` into links, if they are `offered` by the
 * API.
 */
export function linkValues(dialog, offered, filter) {
  const link = (node, condition) => node.replaceWith(valueLink(node.cloneNode(true), condition, filter));

  lastFields = offered.map((it) => it.field).filter(Boolean);
  const fields = new Map(lastFields.map((it) => [it.pointer, it]));
  for (const [pointer, node] of scalarsIn(dialog.querySelector("pre"))) {
    const field = fields.get(pointer);
    if (field?.json === node.textContent) link(node, { field });
  }

  // The first list has the headers, and the second has the properties.
  for (const name of dialog.querySelectorAll("dl ~ dl dt")) {
    const condition = offered.find((it) => it.property?.name === name.textContent);
    if (condition) link(name.nextSibling.firstChild, condition);
  }
}
