// The depth and rate charts.

import { get } from "./shared/api.js";
import { chartPair } from "./shared/charts.js";
import { number, rate } from "./shared/format.js";

const DEPTH = {
  title: "Queued messages",
  format: number,
  series: [
    { label: "Pending", tone: "accent", value: (it) => it.pending },
    { label: "In flight", tone: "amber", value: (it) => it.in_flight },
  ],
};
const RATES = {
  title: "Message rates",
  format: rate,
  series: [
    { label: "Enqueued", tone: "violet", value: (it) => it.rates.enqueued },
    { label: "Acknowledged", tone: "success", value: (it) => it.rates.acknowledged },
  ],
};

/**
 * Creates the charts of a destination, or of the broker if `refresh` gets no destination. `signal`
 * frees them.
 */
export function historyCharts(signal) {
  const { element, update } = chartPair(DEPTH, RATES, signal);
  return { element, refresh: async (destination) => update(await get("history", { destination })) };
}
