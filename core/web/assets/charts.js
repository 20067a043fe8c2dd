// Charts of the last minutes, drawn with uPlot.

import { h } from "./dom.js";
import { compact } from "./format.js";
import { card } from "./widgets.js";

const HEIGHT = 190;
const WINDOW_MINUTES = [1, 5, 15];
/** The selected time window, which is kept when the user opens another page. */
let windowMinutes = 1;

const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);
const clock = (seconds) => new Date(seconds * 1000).toLocaleTimeString("sv");

function chart({ format, series, tick = compact, floor = 4 }, signal) {
  const element = h("div.chart");
  const axis = {
    stroke: () => color("muted"),
    font: `11px ${color("font")}`,
    grid: { stroke: () => color("border"), width: 1 },
    ticks: { show: false },
  };
  // The legend shows the newest values unless the pointer is over the chart.
  const legend = (show) => (plot, value, index) => show(value ?? plot.data?.[index]?.findLast((it) => it != null) ?? 0);
  const options = {
    width: 400,
    height: HEIGHT,
    cursor: { y: false, drag: { x: false } },
    legend: { markers: { width: 0, fill: (_, index) => (index > 0 ? `var(--${series[index - 1].tone})` : null) } },
    scales: {
      x: { range: (plot) => [windowMinutes * 60, 0].map((age) => (plot.data[0].at(-1) ?? Date.now() / 1000) - age) },
      y: { range: (_plot, _min, max) => [0, Math.max(floor, max * 1.15)] },
    },
    axes: [
      { ...axis, size: 28, space: 90, grid: { show: false }, values: (_, ticks) => ticks.map(clock) },
      { ...axis, size: 52, values: (_, ticks) => ticks.map(tick) },
    ],
    series: [
      { label: "Time", value: legend((seconds) => (seconds ? clock(seconds) : "–")) },
      ...series.map(({ label, tone }) => ({
        label,
        width: 2,
        stroke: () => color(tone),
        fill: () => `${color(tone)}14`,
        points: { show: false },
        spanGaps: true,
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

/**
 * Creates two charts side by side, with a choice of their time window. Each has a `title`, a
 * `format` for its values and `series`, which have a `label`, a `tone` and a function that returns
 * the `value` of a sample. `signal` frees them.
 */
export function chartPair(left, right, signal) {
  let samples = [];
  const charts = [chart(left, signal), chart(right, signal)];

  function draw() {
    windowMinutes = Number(select.value);
    for (const it of charts) it.draw(samples);
  }

  const options = WINDOW_MINUTES.map((value) => h("option", { value, selected: value === windowMinutes }, `Last ${value} min`));
  const select = h("select", { "aria-label": "Time window of the charts", oninput: draw }, options);
  return {
    element: h("div.columns", card(left.title, null, charts[0].element), card(right.title, select, charts[1].element)),
    update(newSamples) {
      samples = newSamples;
      if (!signal.aborted) draw();
    },
  };
}
