// Creates and updates elements. A string always becomes a text node, so data is never parsed as
// HTML.

const HANDLERS = ["onclick", "oninput", "onchange", "onsubmit", "onclose"];

function toNodes(children) {
  return children
    .flat(Infinity)
    .filter((child) => child != null && child !== false)
    .map((child) => (child instanceof Node ? child : document.createTextNode(child)));
}

/**
 * Creates an element, as in `h("a.button", { href }, "Open")`. The attributes are optional.
 * Any plain object in their place counts as attributes, so check the type of untrusted JSON first.
 */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  return fill(document.createElement(tag), classes, children);
}

/** Like `h`, for an SVG element. */
export function svg(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), classes, children);
}

function fill(element, classes, children) {
  if (classes.length > 0) element.setAttribute("class", classes.join(" "));
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (value == null || value === false) continue;
    if (HANDLERS.includes(name) && typeof value === "function") element[name] = value;
    else if (/^on/i.test(name)) throw new TypeError(`${name} is not a valid event handler.`);
    else element.setAttribute(name, value === true ? "" : value);
  }
  for (const child of toNodes(children)) element.append(child);
  return element;
}

/**
 * Replaces the content of `parent`. Existing nodes are reused, so a refresh keeps the focus and the
 * selection.
 */
export function patch(parent, ...children) {
  const wanted = toNodes(children);
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
  wanted.forEach((node, index) => {
    const current = parent.childNodes[index];
    if (!current) parent.append(node);
    else if (current.nodeName !== node.nodeName) current.replaceWith(node);
    else if (current instanceof Element) patchElement(current, node);
    else if (current.data !== node.data) current.data = node.data;
  });
}

function patchElement(current, wanted) {
  for (const name of current.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) current.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (current.getAttribute(name) !== value) current.setAttribute(name, value);
  }
  for (const name of HANDLERS) current[name] = wanted[name];
  patch(current, [...wanted.childNodes]);
}
