// Navigation, sign-in and the refresh timer.
//
// A page is a function that returns its `content` and two optional functions. The timer calls `refresh`, which
// must be cheap for the broker. `reload` may read messages, and runs only on opening and after a user's action.

import { get, signIn, signOut } from "./api.js";
import { h, patch } from "./dom.js";
import { compact } from "./format.js";
import { connectionListPage, connectionPage, consumerListPage, listenerListPage, producerListPage, quotaListPage } from "./pages/clients.js";
import { deadLetterGroupPage, deadLetterPage } from "./pages/dead-letters.js";
import { destinationListPage, destinationPage } from "./pages/destinations.js";
import { memberListPage } from "./pages/members.js";
import { mqttPage } from "./pages/mqtt.js";
import { overviewPage } from "./pages/overview.js";
import { sagaListPage, sagaPage } from "./pages/sagas.js";
import { scheduledListPage, scheduledPage } from "./pages/scheduled.js";
import { subscriptionListPage, subscriptionPage } from "./pages/subscriptions.js";
import { transactionListPage } from "./pages/transactions.js";
import { closeDialogs, field, form, heading, link, notice } from "./widgets.js";

const REFRESH_MILLIS = 2000;

const SECTIONS = [
  { id: "", title: "Overview", list: overviewPage },
  { id: "queues", title: "Queues", list: () => destinationListPage("queue"), detail: (it) => destinationPage("queue", it) },
  { id: "topics", title: "Topics", list: () => destinationListPage("topic"), detail: (it) => destinationPage("topic", it) },
  { id: "subscriptions", title: "Subscriptions", list: subscriptionListPage, detail: subscriptionPage },
  { id: "mqtt", title: "MQTT", list: mqttPage, isShown: (it) => it.is_monitor },
  { id: "scheduled", title: "Scheduled", list: scheduledListPage, detail: scheduledPage },
  { id: "dead-letters", title: "Dead letters", list: deadLetterPage, detail: deadLetterGroupPage },
  { id: "producers", title: "Producers", list: producerListPage, isShown: (it) => it.is_monitor },
  { id: "consumers", title: "Consumers", list: consumerListPage },
  { id: "connections", title: "Connections", list: connectionListPage, detail: connectionPage, isShown: (it) => it.is_monitor },
  { id: "quotas", title: "Quotas", list: quotaListPage, isShown: (it) => it.is_monitor },
  { id: "transactions", title: "Transactions", list: transactionListPage, isShown: (it) => it.is_monitor },
  { id: "listeners", title: "Listeners", list: listenerListPage, isShown: (it) => it.listeners > 0 },
  { id: "sagas", title: "Sagas", list: sagaListPage, detail: sagaPage, isShown: (it) => it.sagas > 0 },
  { id: "members", title: "Cluster", list: memberListPage, isShown: (it) => it.members > 0 },
];

const element = (id) => document.getElementById(id);
const notFoundPage = () => ({ content: heading("Page not found", link("Go to the overview", "")) });
/** Aborted when the user leaves the current page. */
let visit = new AbortController();

function parseLocation() {
  try {
    const [id, ...names] = location.hash.slice(2).split("/").map(decodeURIComponent);
    return { section: SECTIONS.find((it) => it.id === id), names };
  } catch {
    return { names: [] };
  }
}

function renderSidebar(overview, current) {
  const links = SECTIONS.filter(({ isShown }) => isShown?.(overview) ?? true).map(({ id, title }) => {
    const count = overview[id.replace("-", "_")];
    const counter = count > 0 && h(id === "dead-letters" ? "span.alarm" : "span", compact(count));
    return h("a", { href: `#/${id}`, "aria-current": id === current?.id && "page" }, title, counter);
  });
  patch(element("navigation"), links);
  patch(
    element("identity"),
    overview.user && h("div", overview.user, " · ", h("button", { onclick: showSignIn }, "Sign out")),
    !overview.user && !overview.is_monitor && h("div", h("button", { onclick: showSignIn }, "Sign in")),
    h("div", `Version ${overview.version} · `, h("a", { href: "api/v1/openapi.json" }, "OpenAPI")),
  );
}

function showSignIn() {
  visit.abort();
  signOut();
  closeDialogs();
  for (const id of ["navigation", "identity", "problems"]) element(id).replaceChildren();
  const fields = [
    h("h1", "Sign in"),
    field("User", "user", { required: true, autocomplete: "username" }),
    field("Password", "password", { required: true, type: "password", autocomplete: "current-password" }),
  ];
  async function submit({ user, password }) {
    signIn(user, password);
    await get("overview");
    openPage();
  }
  element("page").replaceChildren(h("section.card.sign-in", form(fields, h("button.primary", "Sign in"), submit)));
  element("page").querySelector("input").focus();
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
      renderSidebar(overview, section);
      if (!page) {
        page = createPage({ names, signal, isMonitor: overview.is_monitor });
        element("page").replaceChildren(h("div.stack", page.content));
        document.title = `${names[0] ?? section?.title ?? "Not found"} · ${overview.broker} · Corriere`;
        scrollTo(0, 0);
      }
      await Promise.all([page.refresh?.(overview), needsReload && page.reload?.()]);
      problems = overview.problems;
    } catch (error) {
      if (error.status === 401 && !signal.aborted) showSignIn();
      problems = [error.message];
    }
    if (!signal.aborted) patch(element("problems"), problems.map((problem) => notice("danger", null, problem)));
  }

  addEventListener("brokerchange", () => update(true), { signal });
  while (!signal.aborted) {
    if (!page || !document.hidden) await update(!page);
    await new Promise((resolve) => setTimeout(resolve, REFRESH_MILLIS));
  }
}

addEventListener("hashchange", openPage);
openPage();
