// Tables. A column has a `title`, a `value` function for sorting and filtering, and an optional
// `render` function.

import { h, patch } from "./dom.js";
import { number } from "./format.js";
import { button, card, empty } from "./widgets.js";

const PAGE_ROWS = 50;
const collator = new Intl.Collator("en", { numeric: true });

export const column = (title, value, render = value) => ({ title, value, render, style: "text" });
export const actionColumn = (render) => ({ title: h("span.hidden-label", "Actions"), render, style: "controls" });

export function numberColumn(title, value, format = number) {
  const render = (row) => h(value(row) ? "span" : "span.muted", format(value(row)));
  return { title, value, render, style: "number" };
}

/** Creates a static table. */
export function table(columns, rows, header = ({ title, style }) => h(`th.${style}`, title)) {
  const cells = (row) => columns.map(({ title, render, style }) => h(`td.${style}`, { "data-label": typeof title === "string" && title }, render(row) ?? h("span.muted", "–")));
  const body = h("tbody", rows.map((row) => h("tr", cells(row))));
  return h("div.scroll", h("table", h("thead", h("tr", columns.map(header))), body));
}

/**
 * Creates a card with a table that keeps its filter, sort order and page when `update` replaces the
 * rows. `tools` replaces its filter.
 */
export function liveTable(title, columns, emptyText, tools, pageRows = PAGE_ROWS) {
  const state = { rows: [], filter: "", sorted: null, direction: 1, page: 0 };
  const content = h("div");

  function header(it) {
    if (!it.value) return h(`th.${it.style}`, it.title);
    const isSorted = state.sorted === it;
    const firstDirection = it.style === "number" ? -1 : 1;
    const onclick = () => render({ sorted: it, direction: isSorted ? -state.direction : firstDirection, page: 0 });
    const order = isSorted && (state.direction > 0 ? "ascending" : "descending");
    return h(`th.${it.style}`, { "aria-sort": order }, h("button", { onclick }, it.title));
  }

  function render(change) {
    const { filter, sorted, direction } = Object.assign(state, change);
    const text = (it, row) => String(it.value(row) ?? "").toLowerCase();
    const rows = state.rows.filter((row) => columns.some((it) => it.value && it.style !== "number" && text(it, row).includes(filter)));
    if (sorted?.style === "number") rows.sort((a, b) => direction * (sorted.value(a) - sorted.value(b)));
    else if (sorted) rows.sort((a, b) => direction * collator.compare(text(sorted, a), text(sorted, b)));
    if (rows.length === 0) return patch(content, empty(filter ? "No rows match the filter." : emptyText));

    const pages = Math.ceil(rows.length / pageRows);
    const page = Math.min(state.page, pages - 1);
    const turn = (step) => () => render({ page: page + step });
    patch(
      content,
      table(columns, rows.slice(page * pageRows, (page + 1) * pageRows), header),
      pages > 1 && pager(`Page ${page + 1} of ${pages}`, page > 0 && turn(-1), page + 1 < pages && turn(1)),
    );
  }

  const oninput = ({ target }) => render({ filter: target.value.trim().toLowerCase(), page: 0 });
  const search = h("input", { type: "search", placeholder: "Filter", "aria-label": `Filter ${title}`, oninput });
  return { element: card(title, tools ?? search, content), update: (rows) => render({ rows }) };
}

/**
 * Creates paging controls. `previous` and `next` are functions, or false if there is no such page.
 */
export function pager(label, previous, next) {
  const control = (text, action) => (action ? button(text, action) : h("button", { disabled: true }, text));
  return h("footer.pager", label, h("div.actions", control("Previous", previous), control("Next", next)));
}
