// Draws the flow. dagre places the nodes, which move only if the graph's structure changes.

import { addAmounts, amount, isKnown, listenerState, sum } from "./parts.js";
import { path } from "./shared/api.js";
import { h, patch, svg } from "./shared/dom.js";
import { compact, latency, plural } from "./shared/format.js";
import { Graph, layout } from "./vendor/dagre/dagre.esm.js";

const [MIN_WIDTH, MAX_WIDTH, PADDING, MARGIN] = [144, 250, 14, 16];
/** The scale below which the text is too small, so that the diagram scrolls instead. */
const MIN_SCALE = 0.72;
const LABEL = { width: 34, height: 16, labelpos: "c" };
const CAPTIONS = { listener: "Listener", job: "Job", saga: "Saga", queue: "Queue", topic: "Topic", application: "Sender" };
const SEVERITY = ["neutral", "success", "warning", "danger"];

const isDestination = ({ kind }) => kind === "queue" || kind === "topic";
const perSecond = (value) => `${compact(Math.max(Math.round(value * 10) / 10, 0.1))}/s`;

const ruler = document.createElement("canvas").getContext("2d");

/** Returns the name as it fits into a node, and the node's width. */
function fit(name) {
  ruler.font = `600 13px ${getComputedStyle(document.body).fontFamily}`;
  const width = (text) => ruler.measureText(text).width + 2 * PADDING;
  let text = name;
  for (let length = Math.min(name.length, 60); width(text) > MAX_WIDTH; length--) text = `${name.slice(0, length)}…`;
  return { text, width: Math.max(MIN_WIDTH, Math.ceil(width(text))) };
}

function place({ nodes, edges }) {
  const graph = new Graph().setGraph({ rankdir: "LR", nodesep: 22, ranksep: 36, edgesep: 14, marginx: MARGIN, marginy: MARGIN });
  nodes.forEach((node, index) => graph.setNode(String(index), { ...fit(node.name), height: node.kind === "dead_letters" ? 50 : 68 }));
  for (const { from, to, kind } of edges) graph.setEdge(String(from), String(to), { ...LABEL, weight: kind === "fails" ? 1 : 3 });
  layout(graph);
  return graph;
}

/**
 * Returns a curve that leaves and enters its nodes horizontally, and passes the points that avoid
 * other nodes.
 */
function curve(source, target, points) {
  const direction = Math.sign(target.x - source.x);
  const inner = points.slice(1, -1);
  // Edges that share a side of a node fan out from it, so that opposite directions stay apart.
  const port = (node, side, toward) => ({
    x: node.x + (side * node.width) / 2,
    y: node.y + Math.max(-14, Math.min(14, (toward.y - node.y) / 3)),
  });
  const [start, end] = [port(source, direction, inner[0]), port(target, -direction, inner.at(-1))];
  end.x -= direction * 7;
  const all = [start, ...inner, end];
  const segments = all.slice(1).map((point, index) => {
    const [previous, before, after] = [all[index], all[index - 1], all[index + 2]];
    // Between two bends in the same direction, the curve keeps its slope.
    const slope = (a, b, c) => (a && c && (b.y - a.y) * (c.y - b.y) > 0 ? (c.y - a.y) / (c.x - a.x) : 0);
    const reach = (point.x - previous.x) / 2.2;
    const [out, into] = [slope(before, previous, point), slope(previous, point, after)];
    return `C${previous.x + reach},${previous.y + reach * out} ${point.x - reach},${point.y - reach * into} ${point.x},${point.y}`;
  });
  return { line: `M${start.x},${start.y}${segments.join("")}`, head: `M${end.x},${end.y - 4}l${direction * 7},4l${-direction * 7},4z` };
}

function drawEdge(graph, { from, to, kind, total, per_s }) {
  const { points, x, y } = graph.edge(String(from), String(to));
  const [source, target] = [graph.node(String(from)), graph.node(String(to))];
  const { line, head } = curve(source, target, points);
  // The label is on the outside of the bend, where the line does not cross it.
  const isBelow = y > (source.y + target.y) / 2 + 2;
  const label = per_s > 0 ? perSecond(per_s) : total > 0 && compact(total);
  return svg(
    `g.edge.${kind}${per_s > 0 ? ".active" : ""}`,
    svg("title", `${plural(total, "message")} counted`),
    svg("path.line", { d: line }),
    per_s > 0 && svg("path.pulse", { d: line }),
    svg("path.head", { d: head }),
    label && svg("text", { x, y: isBelow ? y + 15 : y - 7 }, label),
  );
}

/** Avoids the word "waiting", because a backlog also has the running and retrying messages. */
function backlogText(backlog, retrying) {
  if (!backlog) return "";
  if (backlog.count === 0) return "no backlog";
  const hasOnlyRetries = backlog.is_complete && retrying.count === backlog.count;
  return hasOnlyRetries ? `${amount(backlog)} retrying` : `backlog of ${amount(backlog)}`;
}

/**
 * Returns a node's tone, the line below its name, an optional flag, and the page that it links to.
 */
function describe({ kind, name }, listeners) {
  const ids = listeners.map((it) => it.id);
  if (kind === "dead_letters") {
    const target = ids.length === 1 ? ["dead-letters", ids[0]] : ["dead-letters"];
    return { tone: "danger", detail: `${amount(addAmounts(listeners.map((it) => it.dead_letters)))} to review`, target };
  }
  if (kind === "application") return { tone: "neutral", detail: "outside handlers" };
  if (isDestination({ kind })) {
    const { backlog, retrying } = listeners.filter((it) => isKnown(it.backlog)).sort((a, b) => b.backlog.count - a.backlog.count)[0] ?? {};
    const detail = listeners.length === 0 ? "no listener here" : backlogText(backlog, retrying);
    return { tone: backlog?.count > 0 ? "waiting" : "neutral", detail, target: listeners.length > 0 && ["messages"] };
  }
  const [flag, tone] = listeners.map(listenerState).sort((a, b) => SEVERITY.indexOf(b[1]) - SEVERITY.indexOf(a[1]))[0];
  const [failures, median] = [sum(listeners, (it) => it.failed_per_s), Math.max(...listeners.map((it) => it.p50_ms ?? -1))];
  const workers = `${sum(listeners, (it) => it.busy)}/${sum(listeners, (it) => it.workers)} busy`;
  const detail = failures > 0 ? `${perSecond(failures)} failing` : median < 0 ? workers : `${workers} · ${latency(median)}`;
  const target = kind === "saga" ? ["sagas"] : kind === "job" ? ["jobs"] : ["listeners", name];
  return { tone, flag, reason: listeners.flatMap((it) => it.holds)[0]?.description, detail, isAlarming: failures > 0, target };
}

function drawNode(box, node, listeners) {
  const { tone, flag, reason, detail, isAlarming, target } = describe(node, listeners);
  const { width, height, text } = box;
  const caption = CAPTIONS[node.kind];
  const isRound = isDestination(node) || node.kind === "dead_letters";
  const [x, top] = [isRound ? width / 2 : PADDING, caption ? 0 : -17];
  return svg(
    `${target ? "a" : "g"}.node.${node.kind}.${tone}${isRound ? ".round" : ""}`,
    { href: target && `#/${path(...target)}`, transform: `translate(${box.x - width / 2} ${box.y - height / 2})` },
    svg("title", [node.name, reason ?? flag].filter(Boolean).join(": ")),
    svg("rect", { width, height, rx: isRound ? 22 : 9 }),
    caption && svg("text.caption", { x, y: 19 }, flag && !["Active", "Idle"].includes(flag) ? flag : caption),
    flag && svg("circle", { cx: width - 13, cy: 15, r: 4 }),
    svg("text.name", { x, y: top + 38 }, text),
    svg(isAlarming ? "text.detail.alarming" : "text.detail", { x, y: top + 55 }, detail),
  );
}

/** Creates the diagram. `update` takes the API's flow. */
export function diagram() {
  const element = h("div.diagram");
  let [structure, graph] = [];

  function update(flow) {
    const current = JSON.stringify([flow.nodes.map((it) => [it.kind, it.name]), flow.edges.map((it) => [it.from, it.to])]);
    if (current !== structure) [structure, graph] = [current, place(flow)];
    const { width, height } = graph.graph();
    const scale = Math.max(MIN_SCALE, Math.min(1, element.clientWidth / width));
    const listeners = new Map(flow.listeners.map((it) => [it.id, it]));
    const size = { viewBox: `0 0 ${width} ${height}`, width: Math.floor(width * scale), height: Math.floor(height * scale) };
    const nodes = flow.nodes.map((node, index) => drawNode(graph.node(String(index)), node, node.listeners.map((id) => listeners.get(id))));
    patch(element, svg("svg", { ...size, role: "group", "aria-label": "Flow of messages" }, flow.edges.map((it) => drawEdge(graph, it)), nodes));
  }

  return { element, update };
}
