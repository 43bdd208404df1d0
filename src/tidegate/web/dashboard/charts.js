// The overview's plots.
import { byId, element, formatNumber, formatTime } from "./dom.js";
import uPlot from "./vendor/uplot.js";

const MIN_SECONDS = 30;
const MAX_SECONDS = 600;
const HEIGHT = 140;
const compact = new Intl.NumberFormat("en", { notation: "compact" });

const color = (name) => getComputedStyle(document.body).getPropertyValue(`--${name}`).trim();
const sum = (nodes, read) => nodes.reduce((total, node) => total + (read(node) ?? 0), 0);
const readRate =
  (key) =>
  ({ nodes }) => ({
    values: [nodes.some((node) => node.rates) ? sum(nodes, (node) => node.rates?.[key]) : null],
    detail: `per second · ${formatNumber(sum(nodes, (node) => node.totals[key]))} total`,
  });

const charts = [
  createChart("Streams", ["accent"], ({ nodes }) => ({
    values: [sum(nodes, (node) => node.streams)],
    detail: `on ${nodes.length} ${nodes.length === 1 ? "node" : "nodes"}`,
  })),
  createChart("Publishes", ["accent"], readRate("publishes")),
  createChart("Deliveries", ["good"], readRate("deliveries")),
  createChart("Latency", ["violet", "muted"], ({ latency: { p50, p99 } }) => ({
    values: [p99, p50],
    detail: p99 === null ? "no live deliveries" : `ms p99 · ${formatNumber(p50)} ms median`,
  })),
  createChart(
    "Evictions",
    ["bad"],
    readRate("evictions"),
    "Clients that read too slowly, and were disconnected.",
  ),
  createChart(
    "Resyncs",
    ["warn"],
    readRate("resyncs"),
    "Clients that missed events, and have to reload their data.",
  ),
];

/** Appends a sample to every plot. `null` leaves a gap. */
export function plotSample(sample) {
  for (const append of charts) append(sample);
}

function createChart(title, colors, read, explanation) {
  const [figure, detail] = [element("strong"), element("span")];
  const frame = element("div", { role: "img", ariaLabel: `${title} over time` });
  const card = element("section", { id: title.toLowerCase(), className: "card chart" });
  card.append(element("h2", {}, title), element("p", {}, figure, detail), frame);
  if (explanation) card.append(element("small", {}, explanation));
  byId("charts").append(card);
  let points = [];

  function showFigure({ cursor }) {
    const point = points[cursor.idx] ?? points.at(-1);
    figure.textContent = formatNumber(point?.values[0]);
    detail.textContent = point?.detail ?? "no data";
  }

  const options = { ...plotOptions(colors), hooks: { setCursor: [showFigure] } };
  const plot = new uPlot(options, [[], ...colors.map(() => [])], frame);
  new ResizeObserver(() => {
    if (frame.clientWidth) plot.setSize({ width: frame.clientWidth, height: HEIGHT });
  }).observe(frame);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => plot.redraw());

  return (sample) => {
    const time = Date.now() / 1000;
    points = points.filter((point) => point.time > time - MAX_SECONDS && point.time < time);
    points.push({ time, values: [], ...(sample && read(sample)) });
    const series = colors.map((_, index) => points.map(({ values }) => values[index] ?? null));
    plot.setData([points.map((point) => point.time), ...series]);
    showFigure(plot);
  };
}

function plotOptions(colors) {
  const axis = { stroke: () => color("muted"), font: "11px system-ui", ticks: { show: false } };
  const timeRange = ({ data: [times] }) =>
    times.length ? [Math.min(times[0], times.at(-1) - MIN_SECONDS), times.at(-1)] : [0, 1];
  return {
    width: 300,
    height: HEIGHT,
    legend: { show: false },
    cursor: { y: false, drag: { x: false } },
    scales: {
      x: { range: timeRange },
      y: { range: (_, _min, max) => [0, Math.max(1, max * 1.15)] },
    },
    axes: [
      {
        ...axis,
        size: 28,
        space: 80,
        grid: { show: false },
        values: (_, ticks) => ticks.map((seconds) => formatTime(seconds * 1000)),
      },
      {
        ...axis,
        size: 38,
        space: 24,
        grid: { stroke: () => color("line"), width: 1 },
        values: (_, ticks) => ticks.map(compact.format),
      },
    ],
    series: [
      {},
      ...colors.map((name) => ({
        width: 2,
        stroke: () => color(name),
        fill: () => `${color(name)}1c`,
        points: { show: true, size: 3 },
      })),
    ],
  };
}
