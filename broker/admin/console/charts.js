// The depth and rate charts, drawn with uPlot.

import { get } from "./api.js";
import { h } from "./dom.js";
import { compact, number, rate } from "./format.js";
import { card } from "./widgets.js";

const HEIGHT = 190;
const WINDOW_MINUTES = [1, 5, 15];
/** The selected time window, which is kept when the user opens another page. */
let windowMinutes = 1;

const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);
const clock = (seconds) => new Date(seconds * 1000).toLocaleTimeString("sv");

function chart(format, series, signal) {
  const element = h("div.chart");
  const axis = {
    stroke: () => color("muted"),
    font: `11px ${color("font")}`,
    grid: { stroke: () => color("border"), width: 1 },
    ticks: { show: false },
  };
  // The legend shows the newest values unless the pointer is over the chart.
  const legend = (show) => (plot, value, index) => show(value ?? plot.data?.[index]?.at(-1) ?? 0);
  const options = {
    width: 400,
    height: HEIGHT,
    cursor: { y: false, drag: { x: false } },
    legend: { markers: { width: 0, fill: (_, index) => (index > 0 ? `var(--${series[index - 1].tone})` : null) } },
    scales: {
      x: { range: (plot) => [windowMinutes * 60, 0].map((age) => (plot.data[0].at(-1) ?? Date.now() / 1000) - age) },
      y: { range: (_plot, _min, max) => [0, Math.max(4, max * 1.15)] },
    },
    axes: [
      { ...axis, size: 28, space: 90, grid: { show: false }, values: (_, ticks) => ticks.map(clock) },
      { ...axis, size: 46, values: (_, ticks) => ticks.map(compact) },
    ],
    series: [
      { label: "Time", value: legend((seconds) => (seconds ? clock(seconds) : "–")) },
      ...series.map(({ label, tone }) => ({
        label,
        width: 2,
        stroke: () => color(tone),
        fill: () => `${color(tone)}14`,
        points: { show: false },
        value: legend(format),
      })),
    ],
  };
  const columns = (samples) => [samples.map(({ time }) => time / 1000), ...series.map(({ value }) => samples.map(value))];
  const plot = new uPlot(options, columns([]), element);
  const observer = new ResizeObserver(([{ contentRect }]) => plot.setSize({ width: contentRect.width, height: HEIGHT }));
  observer.observe(element);
  signal.addEventListener("abort", () => {
    observer.disconnect();
    plot.destroy();
  });
  return { element, draw: (samples) => plot.setData(columns(samples)) };
}

/** Creates the charts of a destination, or of the broker if `refresh` gets no destination. `signal` frees them. */
export function historyCharts(signal) {
  let samples = [];
  const depth = chart(number, [
    { label: "Pending", tone: "accent", value: (it) => it.pending },
    { label: "In flight", tone: "amber", value: (it) => it.in_flight },
  ], signal);
  const rates = chart(rate, [
    { label: "Enqueued", tone: "violet", value: (it) => it.rates.enqueued },
    { label: "Acknowledged", tone: "success", value: (it) => it.rates.acknowledged },
  ], signal);

  function draw() {
    windowMinutes = Number(select.value);
    depth.draw(samples);
    rates.draw(samples);
  }

  const options = WINDOW_MINUTES.map((value) => h("option", { value, selected: value === windowMinutes }, `Last ${value} min`));
  const select = h("select", { "aria-label": "Time window of the charts", oninput: draw }, options);
  return {
    element: h("div.columns", card("Queued messages", null, depth.element), card("Message rates", select, rates.element)),
    async refresh(destination) {
      samples = await get("history", { destination });
      if (!signal.aborted) draw();
    },
  };
}
