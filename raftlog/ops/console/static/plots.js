// Draws figures with data-plot="ADDRESS" and data-series="NAME", and keeps them up to date. Needs uPlot.
import { repeat, report, request } from "./stale.js";

const PAUSE_MS = 2000;
const HEIGHT = 150;
const TICKS_S = [1, 5, 15, 30, 60, 120, 300, 900, 3600, 21600, 86400, 604800];
const UNITS = ["", "k", "M", "G", "T"];

function short(value, suffix = "") {
  if (value === null || value === undefined) return "–";
  let unit = 0;
  while (Math.abs(value) >= 1000 && unit < UNITS.length - 1) [value, unit] = [value / 1000, unit + 1];
  return `${Number(value.toFixed(value < 10 ? 1 : 0)).toLocaleString("en")}${(UNITS[unit] + suffix).replace(/^(?=[^/])/, " ")}`;
}

export function colour(name) {
  return getComputedStyle(document.documentElement).getPropertyValue(name).trim();
}

export const axis = { stroke: () => colour("--muted"), grid: { stroke: () => colour("--line"), width: 1 }, ticks: { show: false }, font: "11px system-ui" };

// The indexes of the values between two gaps. No line shows them.
function isolated(plot, series) {
  const values = plot.data[series];
  return [...values.keys()].filter((index) => values[index] != null && values[index - 1] == null && values[index + 1] == null);
}

class Plot {
  constructor(figure) {
    this.figure = figure;
    this.value = document.createElement("output");
    figure.querySelector("figcaption").append(this.value);
    this.drawing = null;
    new ResizeObserver(() => this.drawing?.setSize({ width: figure.clientWidth, height: HEIGHT })).observe(figure);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.drawing?.redraw());
  }

  show(columns) {
    const values = columns[this.figure.dataset.series];
    const data = [columns.time, values];
    const unit = this.figure.dataset.unit;
    this.value.textContent = values.length ? ` ${short(values.at(-1), unit)}` : "";
    if (columns.time.length < 2) return; // There is no line yet, and uPlot finds no scale for one point.
    if (this.drawing) {
      this.drawing.setData(data);
      return;
    }
    this.drawing = new uPlot(
      {
        width: this.figure.clientWidth,
        height: HEIGHT,
        padding: [8, 8, 0, 0],
        legend: { show: false },
        cursor: { y: false, points: { size: 6 } },
        scales: { y: { range: (_plot, _low, high) => [0, Math.max(high * 1.1, 1)] } },
        axes: [
          { ...axis, incrs: TICKS_S, space: 70, size: 24, values: [[3600, "{HH}:{mm}"], [60, "{HH}:{mm}"], [1, "{HH}:{mm}:{ss}"]] },
          { ...axis, size: 52, space: 34, values: (_plot, ticks) => ticks.map((tick) => short(tick)) },
        ],
        series: [{}, { stroke: () => colour("--accent"), fill: () => colour("--accent-soft"), width: 1.5, points: { show: false, filter: isolated } }],
        hooks: {
          setCursor: [
            (plot) => {
              const index = plot.cursor.idx ?? plot.data[0].length - 1;
              this.value.textContent = ` ${short(plot.data[1][index], unit)}`;
            },
          ],
        },
      },
      data,
      this.figure,
    );
  }
}

const plots = Map.groupBy
  ? Map.groupBy([...document.querySelectorAll("[data-plot]")].map((figure) => new Plot(figure)), (plot) => plot.figure.dataset.plot)
  : new Map();

for (const [source, drawn] of plots) {
  let isShown = false;
  const update = async () => {
    const answer = await request(source);
    report(answer, source, { isShown });
    if (answer.reason) return;
    isShown = true;
    const columns = JSON.parse(answer.text);
    for (const plot of drawn) plot.show(columns);
  };
  repeat(update, source, { pauseMs: PAUSE_MS });
}
