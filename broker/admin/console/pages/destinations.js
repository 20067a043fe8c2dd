// The list and detail pages of queues and topics. `kind` is "queue" or "topic".

import { remove, send } from "../actions.js";
import { get, path, request } from "../shared/api.js";
import { historyCharts } from "../charts.js";
import { h, patch } from "../shared/dom.js";
import { bytes, duration, number, plural, rate } from "../shared/format.js";
import { messageBrowser } from "../messages.js";
import { permissionsOn, user } from "../permissions.js";
import { column, liveTable, numberColumn } from "../shared/table.js";
import { announceChange, ask, badge, button, field, heading, link, notice, tile } from "../shared/widgets.js";
import { STALL_LABELS, stateBadges } from "../states.js";
import { consumerTable, producerTable } from "./clients.js";
import { subscriptionTable } from "./subscriptions.js";

const TEXTS = {
  queue: {
    title: "Queues",
    subtitle: "A queue delivers each message to one consumer.",
    deletion: "The broker permanently deletes the queue and all of its messages.",
  },
  topic: {
    title: "Topics",
    subtitle: "A topic delivers each message to every subscription. The counts are summed over the subscriptions.",
    deletion: "The broker permanently deletes the topic, its durable subscriptions and their messages.",
  },
};

function create(kind) {
  ask({
    title: `New ${kind}`,
    content: field("Name", "name", { required: true }),
    confirm: "Create",
    async submit(values) {
      const name = values.name.trim();
      await request("PUT", path(`${kind}s`, name));
      location.hash = `#/${path(`${kind}s`, name)}`;
    },
  });
}

export function destinationListPage(kind) {
  const columns = [
    column("Name", (it) => it.name, (it) => [link(it.name, `${kind}s`, it.name), " ", it.temporary && badge("Temporary")]),
    column("State", (it) => h("span", stateBadges(it)).textContent, stateBadges),
    numberColumn("Pending", (it) => it.counts.pending),
    numberColumn("In flight", (it) => it.counts.in_flight),
    numberColumn("Consumers", (it) => it.consumers),
    numberColumn("In", (it) => it.rates.enqueued, rate),
    numberColumn("Out", (it) => it.rates.acknowledged, rate),
    numberColumn("Enqueued", (it) => it.counts.enqueued),
    numberColumn("Memory", (it) => it.memory_used, bytes),
  ];
  const list = liveTable(`All ${kind}s`, columns, `No ${kind}s. The broker creates a ${kind} when a client first uses it.`);
  const { title, subtitle } = TEXTS[kind];
  return {
    content: [heading(title, subtitle, user.mayCreate && button(`New ${kind}`, () => create(kind), "primary")), list.element],
    refresh: async () => list.update(await get(`${kind}s`)),
  };
}

function summary({ counts, rates, memory_used, blocked_sends, oldest_message_age_seconds: age }) {
  return [
    tile("Pending", number(counts.pending), `${number(counts.in_flight)} in flight`),
    tile("Oldest message", age == null ? "none" : duration(age), "time since arrival"),
    tile("Enqueued", number(counts.enqueued), rate(rates.enqueued)),
    tile("Acknowledged", number(counts.acknowledged), rate(rates.acknowledged)),
    tile("Dead-lettered", number(counts.dead_lettered), `${number(counts.redelivered)} redelivered`),
    tile("Expired", number(counts.expired), `${number(counts.dropped)} dropped`),
    tile("Memory", bytes(memory_used), plural(blocked_sends, "blocked send")),
  ];
}

export async function destinationPage(kind, { names: [name], signal, overview }) {
  const source = path(`${kind}s`, name);
  const may = await permissionsOn(`${kind}://${name}`);
  const [state, stalls, tiles] = [h("span"), h("div"), h("div.tiles")];
  const [charts, consumers] = [historyCharts(signal), consumerTable("Consumers")];
  const browser = kind === "queue" ? messageBrowser(source, name, may) : null;
  const subscriptions = kind === "topic" ? subscriptionTable("Durable subscriptions") : null;
  const producers = overview.is_monitor ? producerTable() : null;
  let isPaused = false;
  const pause = button("Pause queue", async () => {
    await request("POST", `${source}/${isPaused ? "resume" : "pause"}`);
    announceChange();
  });
  const header = heading(
    [name, " ", state],
    link(`← All ${kind}s`, `${kind}s`),
    may.write && button("Send message", () => send(source, name), "primary"),
    browser?.reload && button("Browse messages", () => browser.reload().then(() => browser.element.scrollIntoView())),
    may.admin && kind === "queue" && pause,
    may.admin && button(`Delete ${kind}`, () => remove(source, name, TEXTS[kind].deletion), "caution"),
  );
  return {
    content: [header, stalls, tiles, charts.element, subscriptions?.element, producers?.element, consumers.element, browser?.element],
    reload: browser?.reload,
    async refresh() {
      const info = await get(source);
      const destination = `${info.temporary ? "temp-" : ""}${kind}://${name}`;
      isPaused = info.paused;
      pause.textContent = isPaused ? "Resume queue" : "Pause queue";
      patch(state, stateBadges(info));
      patch(stalls, info.stalls.map(({ reason, detail }) => notice("warning", `Stalled: ${STALL_LABELS[reason]}`, detail)));
      patch(tiles, summary(info));
      await Promise.all([charts.refresh(destination), get("consumers", { destination }).then(consumers.update)]);
      producers?.update(await get("producers", { destination }));
      subscriptions?.update((await get("subscriptions")).filter((it) => it.topic === name));
    },
  };
}
