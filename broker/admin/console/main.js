// The sections and the sign-in of the broker's console.

import { connectionListPage, connectionPage, consumerListPage, producerListPage, quotaListPage } from "./pages/clients.js";
import { deadLetterGroupPage, deadLetterPage } from "./pages/dead-letters.js";
import { destinationListPage, destinationPage } from "./pages/destinations.js";
import { memberListPage } from "./pages/members.js";
import { mqttPage } from "./pages/mqtt.js";
import { overviewPage } from "./pages/overview.js";
import { scheduledListPage, scheduledPage } from "./pages/scheduled.js";
import { subscriptionListPage, subscriptionPage } from "./pages/subscriptions.js";
import { transactionListPage } from "./pages/transactions.js";
import { user as currentUser } from "./permissions.js";
import { server } from "./shared/api.js";
import { h } from "./shared/dom.js";
import { showSignIn, startConsole } from "./shared/shell.js";
import { field } from "./shared/widgets.js";

const SECTIONS = [
  { id: "", title: "Overview", list: overviewPage },
  { id: "queues", title: "Queues", list: () => destinationListPage("queue"), detail: (it) => destinationPage("queue", it) },
  { id: "topics", title: "Topics", list: () => destinationListPage("topic"), detail: (it) => destinationPage("topic", it) },
  { id: "subscriptions", title: "Subscriptions", list: subscriptionListPage, detail: subscriptionPage },
  { id: "mqtt", title: "MQTT", list: mqttPage, isShown: (it) => it.is_monitor },
  { id: "scheduled", title: "Scheduled", list: scheduledListPage, detail: scheduledPage },
  { id: "dead-letters", title: "Dead letters", list: deadLetterPage, detail: deadLetterGroupPage, alarms: (it) => it.dead_letters },
  { id: "producers", title: "Producers", list: producerListPage, isShown: (it) => it.is_monitor },
  { id: "consumers", title: "Consumers", list: consumerListPage },
  { id: "connections", title: "Connections", list: connectionListPage, detail: connectionPage, isShown: (it) => it.is_monitor },
  { id: "quotas", title: "Quotas", list: quotaListPage, isShown: (it) => it.is_monitor },
  { id: "transactions", title: "Transactions", list: transactionListPage, isShown: (it) => it.is_monitor },
  { id: "members", title: "Cluster", list: memberListPage, isShown: (it) => it.members > 0 },
];

// `omit` stops the browser from showing its own password prompt.
Object.assign(server, { name: "broker", credentials: "omit" });

startConsole({
  sections: SECTIONS,
  name: (overview) => overview.broker,
  onOverview: ({ is_admin, may_create }) => Object.assign(currentUser, { isAdmin: is_admin, mayCreate: may_create }),
  identity: ({ user, is_monitor, version }) => [
    user && h("div", user, " · ", h("button", { onclick: showSignIn }, "Sign out")),
    !user && !is_monitor && h("div", h("button", { onclick: showSignIn }, "Sign in")),
    h("div", `Version ${version} · `, h("a", { href: "api/v1/openapi.json" }, "OpenAPI")),
  ],
  signInFields: () => [
    field("User", "user", { required: true, autocomplete: "username" }),
    field("Password", "password", { required: true, type: "password", autocomplete: "current-password" }),
  ],
  authorization: ({ user, password }) => `Basic ${btoa(String.fromCharCode(...new TextEncoder().encode(`${user}:${password}`)))}`,
});
