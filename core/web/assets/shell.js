// Navigation, sign-in and the refresh timer.
//
// A page is a function that returns, or resolves to, its `content` and two optional functions. The
// timer calls `refresh`, which must be cheap for the server. `reload` may read messages, and runs
// only on opening and after a user's action.

import { get, hasCredentials, signIn, signOut } from "./api.js";
import { h, patch } from "./dom.js";
import { compact } from "./format.js";
import { closeDialogs, form, heading, link, notice, withCode } from "./widgets.js";

const REFRESH_MILLIS = 2000;

const element = (id) => document.getElementById(id);
const notFoundPage = () => ({ content: heading("Page not found", link("Go to the start page", "")) });
/** The argument of `startConsole`. */
let site;
/** Aborted when the user leaves the current page. */
let visit = new AbortController();

function parseLocation() {
  try {
    const [id, ...names] = location.hash.slice(2).split("/").map(decodeURIComponent);
    return { section: site.sections.find((it) => it.id === id), names };
  } catch {
    return { names: [] };
  }
}

function renderSidebar(overview, current) {
  const links = site.sections.filter(({ isShown }) => isShown?.(overview) ?? true).map(({ id, title, alarms }) => {
    const [alarmCount, count] = [alarms?.(overview), overview[id]];
    const counter = alarmCount > 0 ? h("span.alarm", compact(alarmCount)) : count > 0 && h("span", compact(count));
    return h("a", { href: `#/${id}`, "aria-current": id === current?.id && "page" }, title, counter);
  });
  patch(element("navigation"), links);
  patch(element("identity"), site.identity(overview));
}

export function showSignIn() {
  visit.abort();
  if (hasCredentials()) {
    signOut();
    // A new document has none of the user's results, and no request that can still add one.
    return location.reload();
  }
  closeDialogs();
  for (const id of ["navigation", "identity", "problems"]) element(id).replaceChildren();
  async function submit(values) {
    signIn(site.authorization(values));
    await get("overview");
    openPage();
  }
  const fields = [h("h1", "Sign in"), site.signInFields()];
  element("page").replaceChildren(h("section.card.sign-in", form(fields, h("button.primary", "Sign in"), submit)));
  element("page").querySelector("input").focus();
}

/** Runs `update`. If that removes the focused element, the focus moves to its card or the page. */
async function keepingFocus(update) {
  const focused = document.activeElement;
  const card = focused.closest(".card");
  await update();
  if (focused.isConnected || document.activeElement !== document.body) return;
  const target = card?.isConnected ? card : element("page");
  target.tabIndex = -1;
  target.focus({ preventScroll: true });
}

/**
 * Lets a double click or a held key press a button only once. The first press can change what the
 * button does, or move another button under the pointer.
 */
function ignoreRepeatedPress(event) {
  const isRepeated = event.type === "click" ? event.detail > 1 : event.repeat && event.key === "Enter";
  if (!isRepeated || !event.target.closest("button:not(.pager *, th *)")) return;
  event.preventDefault();
  event.stopPropagation();
}

async function openPage() {
  visit.abort();
  visit = new AbortController();
  closeDialogs();
  const { signal } = visit;
  const { section, names } = parseLocation();
  const createPage = (names.length > 0 ? section?.detail : section?.list) ?? notFoundPage;
  let page;

  async function update(needsReload) {
    let problems;
    try {
      const overview = await get("overview");
      if (signal.aborted) return;
      site.onOverview?.(overview);
      renderSidebar(overview, section);
      if (!page) {
        page = await createPage({ names, signal, overview });
        if (signal.aborted) return;
        element("page").replaceChildren(h("div.stack", page.content));
        document.title = `${names[0] ?? section?.title ?? "Not found"} · ${site.name(overview)} · Corriere`;
        scrollTo(0, 0);
      }
      await Promise.all([page.refresh?.(overview), needsReload && page.reload?.()]);
      problems = overview.problems;
    } catch (error) {
      if (!signal.aborted && error.status === 401 && (site.canSignIn?.(error.response) ?? true)) showSignIn();
      problems = [error.message];
    }
    if (!signal.aborted) patch(element("problems"), problems.map((problem) => notice("danger", null, withCode(problem))));
  }

  addEventListener("datachange", () => keepingFocus(() => update(true)), { signal });
  while (!signal.aborted) {
    if (!page || !document.hidden) await update(!page);
    await new Promise((resolve) => setTimeout(resolve, REFRESH_MILLIS));
  }
}

/**
 * Runs a console. A section has an `id`, a `title`, the pages `list` and `detail`, and optionally
 * `isShown` and `alarms`.
 * Those two, `name`, `identity` and `onOverview` are functions of the API's overview.
 * `authorization` turns the values of `signInFields` into the header of that name, and `canSignIn`
 * tells whether a response with status 401 asks for them.
 */
export function startConsole(description) {
  site = description;
  for (const type of ["click", "keydown"]) addEventListener(type, ignoreRepeatedPress, { capture: true });
  addEventListener("hashchange", openPage);
  openPage();
}
