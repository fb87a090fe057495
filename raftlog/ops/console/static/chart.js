// Draws the table in #result: lines over times, points over numbers, and bars for anything else.
// The fragment of the address keeps the user's choices. Needs uPlot.
import { axis, colour } from "./plots.js";

const HEIGHT = 240;
const SERIES_MAX = 8; // The stylesheet has this many colours.
const BARS_MAX = 30;
const STEP_TOLERANCE = 1.2; // Days and months differ in length.
const TIME = /^\d{4}-\d\d-\d\d(T[\d:.]+(Z|[+-]\d\d:\d\d)?)?$/;
const DAY_S = 86400;
const PRECISION = 1e-12; // uPlot can loop for ever on an axis whose ends are relatively closer than this.

const chart = document.getElementById("chart");
const result = document.getElementById("result");
const drawing = chart.querySelector(".drawing");
const choices = new URLSearchParams(location.hash.slice(1));
let plot = null;
let plotted = ""; // What `plot` was made for. New values alone keep it, and its hidden series.

function columnsOf(table) {
  return [...table.tHead.rows[0].cells].map((head, index) => {
    const cells = [...table.tBodies[0].rows].map((row) => row.cells[index]);
    const texts = cells.map((cell) => (cell.querySelector("i") ? null : cell.textContent));
    const isTime = texts.some(Boolean) && texts.every((text) => text === null || TIME.test(text));
    return { id: String(index), name: head.querySelector("bdi").textContent, kind: isTime ? "time" : head.dataset.kind, texts };
  });
}

// A time becomes seconds, and counts as UTC if it has no zone. What has no place on an axis becomes null.
function numbersOf(column) {
  return column.texts.map((text) => {
    if (text === null) return null;
    const number = column.kind === "time" ? Date.parse(text.replace(/T[\d:.]+$/, "$&Z")) / 1000 : Number(text);
    return Number.isFinite(number) ? number : null;
  });
}

// Offers columns in a list, and returns the chosen one.
function choose(name, offered, usual) {
  const select = chart.querySelector(`[name=${name}]`);
  const chosen = offered.find((column) => column.id === choices.get(name)) ?? usual;
  const isSame = select.length === offered.length && offered.every((column, index) => select[index].value === column.id && select[index].text === column.name);
  if (!isSame) select.replaceChildren(...offered.map((column) => new Option(column.name, column.id)));
  select.value = chosen.id;
  return chosen;
}

// The values of several columns together, as one column.
function joined(columns, rows) {
  return {
    id: columns.map((column) => column.id).join("-") || "none",
    name: columns.map((column) => column.name).join(", ") || "nothing",
    texts: rows.map((_, row) => columns.map((column) => column.texts[row] ?? "null").join(" · ")),
  };
}

// The columns that tell the rows with the same x apart.
function keyOf(x, others) {
  const distinct = (columns) => new Set(joined([x, ...columns], x.texts).texts).size;
  const key = [];
  for (const column of others.toSorted((a, b) => (a.kind !== "text") - (b.kind !== "text"))) {
    const isName = column.kind === "text" && x.name === "window_start" && !key.length;
    if (isName || distinct([...key, column]) > distinct(key)) key.push(column);
  }
  return joined(key, x.texts);
}

// Adds a time without values wherever a step is missing, so that no line crosses it.
// The step is the shortest distance. Unless that repeats, the rows have no known step and are not joined.
function withGaps(times) {
  const distances = times.slice(1).map((time, index) => time - times[index]);
  const step = STEP_TOLERANCE * Math.min(...distances);
  const longest = distances.filter((distance) => distance <= step).length > 1 ? step : 0;
  return times.flatMap((time, index) => (distances[index] > longest ? [time, time + distances[index] / 2] : [time]));
}

function clear() {
  plot?.destroy();
  plot = null;
  drawing.replaceChildren();
}

// Both ways to draw return notes on what they have left out.
function drawPlot(x, y, split) {
  const [places, values] = [numbersOf(x), numbersOf(y)];
  const series = new Map();
  let repeated = 0;
  for (const [row, place] of places.entries()) {
    if (place === null) continue;
    const name = split.id === "none" ? y.name : (split.texts[row] ?? "null") || '""';
    if (!series.has(name)) series.set(name, new Map());
    if (series.get(name).has(place)) repeated++;
    else series.get(name).set(place, values[row]);
  }
  const size = (name) => [...series.get(name).values()].reduce((sum, value) => sum + Math.abs(value), 0);
  const names = [...series.keys()].sort((a, b) => size(b) - size(a)).slice(0, SERIES_MAX).sort();
  const isTime = x.kind === "time";
  const sorted = [...new Set(places)].filter((place) => place !== null).sort((a, b) => a - b);
  const across = isTime ? withGaps(sorted) : sorted;
  const data = [across, ...names.map((name) => across.map((place) => series.get(name).get(place) ?? null))];

  const wanted = JSON.stringify([x.name, isTime, names]);
  if (plot && plotted === wanted) plot.setData(data);
  else {
    clear();
    if (names.length) plot = new uPlot(optionsOf(x, names), data, drawing);
    plotted = wanted;
  }
  return [
    series.size > names.length && `These are the ${names.length} largest of ${series.size} series.`,
    repeated && `Rows that repeat a value of ${x.name} are left out: ${repeated}. Split or group them.`,
    places.includes(null) && `Rows without ${x.name} are left out.`,
  ];
}

// uPlot's own labels are an hour wrong while the browser's zone changes to or from summer time.
function utcText(seconds) {
  return new Date(Math.round(seconds * 1000)).toISOString().replace("T", " ");
}

function timeLabels(_plot, ticks, _axis, _space, step) {
  const date = (tick) => utcText(tick).slice(0, 10);
  if (step >= DAY_S) return ticks.map((tick) => date(tick + DAY_S / 2)); // The nearest midnight.
  const end = step >= 60 ? 16 : step >= 1 ? 19 : 23;
  return ticks.map((tick, index) => {
    const time = utcText(tick).slice(11, end);
    return index && date(tick) === date(ticks[index - 1]) ? time : `${time}\n${date(tick)}`;
  });
}

// The last window still grows until its end, so the lines to it are dashed. uPlot draws a whole line
// in one style, so this paints the breaks over it.
function dashOpenWindow(drawn) {
  const [times, ...lines] = drawn.data;
  if (times.length < 2) return;
  const end = times.at(-1) + (times.at(-1) - times.at(-2));
  if (end <= Date.now() / 1000) return;
  const { ctx } = drawn;
  ctx.save();
  ctx.strokeStyle = colour("--surface");
  ctx.lineWidth = 3 * devicePixelRatio;
  ctx.setLineDash([4 * devicePixelRatio]);
  ctx.lineDashOffset = 4 * devicePixelRatio;
  ctx.beginPath();
  for (const [index, values] of lines.entries()) {
    if (!drawn.series[index + 1].show || values.slice(-2).includes(null)) continue;
    const point = (at) => [drawn.valToPos(times.at(at), "x", true), drawn.valToPos(values.at(at), "y", true)];
    ctx.moveTo(...point(-1));
    ctx.lineTo(...point(-2));
  }
  ctx.stroke();
  ctx.restore();
}

function optionsOf(x, names) {
  const isTime = x.kind === "time";
  const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 4 });
  const value = (_plot, number) => number?.toLocaleString("en", { maximumSignificantDigits: 15 }) ?? "–";
  const margin = (low, high) => Math.max((high - low) / 40 || (isTime ? 60 : 1), Math.abs(high) * PRECISION);
  const padded = (low, high) => [low - margin(low, high), high + margin(low, high)];
  return {
    width: drawing.clientWidth,
    height: HEIGHT,
    tzDate: (seconds) => uPlot.tzDate(new Date(seconds * 1000), "Etc/UTC"),
    cursor: { y: false, drag: { x: false } },
    hooks: { draw: isTime && x.name === "window_start" ? [dashOpenWindow] : [] },
    scales: {
      x: { time: isTime, range: ({ data: [across] }) => padded(across[0], across.at(-1)) },
      y: { range: (_plot, low, high) => (low || high ? [Math.min(low * 1.1, 0), Math.max(high * 1.1, 0)] : [0, 1]) },
    },
    axes: [
      { ...axis, space: 80, size: 40, ...(isTime && { values: timeLabels }) },
      { ...axis, size: 52, values: (_plot, ticks) => ticks.map(compact.format) },
    ],
    series: [
      isTime ? { label: `${x.name} (UTC)`, value: (_plot, time) => (time == null ? "–" : utcText(time).slice(0, 19)) } : { label: x.name, value },
      ...names.map((label, index) => {
        const stroke = () => colour(`--series-${index}`);
        return { label, value, stroke, width: 1.5, points: { show: true, size: 5, fill: stroke }, ...(!isTime && { paths: () => null }) };
      }),
    ],
  };
}

function drawBars(x, y, split) {
  const labels = joined(split.id === "none" ? [x] : [x, split], x.texts).texts;
  const values = numbersOf(y);
  const rows = [...values.keys()];
  if (rows.length > BARS_MAX) rows.sort((a, b) => Math.abs(values[b]) - Math.abs(values[a])).splice(BARS_MAX);
  const low = Math.min(0, ...values);
  const span = Math.max(0, ...values) - low || 1;
  const element = (className, textContent) => Object.assign(document.createElement("div"), { className, textContent });
  const bars = element("bars", "");
  for (const row of rows) {
    const bar = element("bar", "");
    bar.style.marginLeft = `${(100 * (Math.min(values[row], 0) - low)) / span}%`;
    bar.style.width = `${(100 * Math.abs(values[row])) / span}%`;
    bars.append(element("data", labels[row]), bar, element("number", y.texts[row] ?? "null"));
  }
  clear();
  drawing.append(bars);
  return [values.length > BARS_MAX && `These are the ${BARS_MAX} largest of ${values.length} rows.`];
}

function draw() {
  const table = result.querySelector("table");
  const columns = table?.tBodies[0].rows.length ? columnsOf(table) : [];
  const numbers = columns.filter((column) => column.kind === "number");
  chart.hidden = !numbers.length;
  if (chart.hidden || !chart.open) return;

  // Columns such as _offset describe the record, and are rarely what the user wants to see.
  const isOwn = (column) => !column.name.startsWith("_");
  const y = choose("y", numbers, numbers.findLast(isOwn) ?? numbers[0]);
  const rest = columns.filter((column) => column !== y);
  rest.push({ id: "row", name: "row", kind: "row", texts: y.texts.map((_, row) => String(row + 1)) });
  const x = choose("x", rest, rest.find((column) => column.kind === "time") ?? rest.find((column) => column.kind === "text") ?? rest[0]);
  const others = columns.filter((column) => column !== x && column !== y);
  const key = keyOf(x, others.filter((column) => isOwn(column) && (column.kind === "text" || !numbers.includes(x))));
  const splits = new Map([joined([], x.texts), key, ...others].map((column) => [column.id, column]));
  const split = choose("series", [...splits.values()], key);

  // JavaScript would round 64-bit ids, and merge their rows.
  const hasAxis = ["time", "number"].includes(x.kind) && numbersOf(x).every((place) => Math.abs(place) <= Number.MAX_SAFE_INTEGER);
  const notes = (hasAxis ? drawPlot : drawBars)(x, y, split);
  if (result.querySelector("[data-cut]")) notes.push("The result has more rows than are drawn.");
  chart.querySelector("p").textContent = notes.filter(Boolean).join(" ");
  drawing.ariaLabel = `${y.name} by ${x.name}. The table has the values.`;
}

function remember(name, value) {
  choices.set(name, value);
  history.replaceState(null, "", `#${choices}`);
}

if (choices.has("chart")) chart.open = choices.get("chart") === "true";
chart.querySelector("summary").addEventListener("click", () => remember("chart", !chart.open));
chart.addEventListener("change", (event) => {
  remember(event.target.name, event.target.value);
  draw();
});
chart.addEventListener("toggle", draw);
result.addEventListener("refreshed", draw);
new ResizeObserver(() => drawing.clientWidth && plot?.setSize({ width: drawing.clientWidth, height: HEIGHT })).observe(drawing);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => plot?.redraw());
draw();
