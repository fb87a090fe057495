// Draws the arrows of the map, highlights the path through a box, and moves along it by keyboard.
import { lanesOf, reached } from "./lanes.js";

const map = document.getElementById("map");
const canvas = document.getElementById("arrows");
const narrow = matchMedia("(max-width: 720px)");
const RADIUS = 8;
const GUTTER = 7; // Half of the space between two lanes.
const STUB = 15; // An arrow turns this far from its box.

let arrows = [];
let scrolled = 0;

function edges(box) {
  const { offsetLeft: left, offsetTop: top, offsetWidth: width, offsetHeight: height } = box;
  const lane = narrow.matches ? box : box.parentElement;
  return { left, right: left + width, bottom: top + height, middle: lane.offsetTop + lane.offsetHeight / 2, above: lane.offsetTop - GUTTER, below: lane.offsetTop + lane.offsetHeight + GUTTER };
}

// The corners of an arrow. It runs between the boxes, never behind one.
function route({ from, to }) {
  const [start, end] = [edges(from), edges(to)];
  const tip = [end.left - 1, end.middle];
  if (narrow.matches) {
    const x = Math.min(start.left, end.left) - 7;
    return [[start.left, start.bottom - 10], [x, start.bottom - 10], [x, end.middle], tip];
  }
  const x = start.right + STUB;
  const out = [[start.right, start.middle], [x, start.middle]];
  if (to.dataset.column - from.dataset.column === 1) return [...out, [x, end.middle], tip];
  const y = start.middle < end.middle ? end.above : end.below;
  return [...out, [x, y], [end.left - 10, y], [end.left - 10, end.middle], tip];
}

function rounded(points) {
  const toward = ([x, y], [toX, toY]) => {
    const share = Math.min(0.5, RADIUS / Math.hypot(toX - x, toY - y));
    return [x + (toX - x) * share, y + (toY - y) * share];
  };
  const corners = points.slice(1, -1).map((point, index) => `L${toward(point, points[index])}Q${point} ${toward(point, points[index + 2])}`);
  return `M${points[0]}${corners.join("")}L${points.at(-1)}`;
}

// Arrows that share a stretch must have the same ends, or a reader could not tell them apart.
// So an arrow that joins another branch is a curve of its own.
function outline(arrow) {
  const points = route(arrow);
  const [start, tip] = [points[0], points.at(-1)];
  const isCurve = arrow.joins && points.length === 4 && !narrow.matches;
  const line = isCurve ? `M${start}C${start[0] + STUB},${start[1]} ${tip[0] - 22},${tip[1]} ${tip[0] - 5},${tip[1]}h5` : rounded(points);
  return `${line}m-4,-4l4,4l-4,4`;
}

// The server sends a plain list of boxes, each with the ids of its inputs.
function arrange() {
  const boxes = [...map.querySelectorAll(".step")];
  arrows = boxes.flatMap((to) => {
    const inputs = to.dataset.inputs.split(" ").map((id) => document.getElementById(id)).filter(Boolean);
    return inputs.map((from) => ({ from, to, joins: inputs.length > 1 }));
  });
  const focused = map.querySelector(":focus");
  const lanes = lanesOf(boxes, arrows);
  const length = Math.max(...lanes.map((lane) => lane.length));
  for (const lane of lanes) {
    const row = map.appendChild(document.createElement("div"));
    row.className = lane[0] ? "lane begins" : "lane";
    row.append(...Array.from({ length }, (_, column) => lane[column] ?? document.createElement("span")));
    lane.forEach((box, column) => (box.dataset.column = column));
  }
  changes.takeRecords(); // These changes are no refresh.
  focused?.focus({ preventScroll: true });
  map.parentElement.scrollLeft = scrolled;
  draw();
}

function draw() {
  for (const arrow of arrows) {
    const ends = [arrow.from, arrow.to];
    arrow.path = document.createElementNS(canvas.namespaceURI, "path");
    arrow.path.setAttribute("d", outline(arrow));
    arrow.path.classList.toggle("flowing", ends.every((box) => box.matches(".flowing, .is-source, .is-target")));
    arrow.path.classList.toggle("bad", arrow.from.matches(".bad"));
  }
  const paths = arrows.map((arrow) => arrow.path);
  canvas.replaceChildren(...paths.sort((one, other) => one.classList.length - other.classList.length));
  highlight();
}

function highlight() {
  const box = map.querySelector(".step:focus-visible") ?? map.querySelector(".step:hover");
  const path = new Set([...reached(box, arrows, "from"), ...reached(box, arrows, "to")]);
  const isAside = (each) => box !== null && !path.has(each);
  for (const each of map.querySelectorAll(".step")) each.classList.toggle("aside", isAside(each));
  for (const arrow of arrows) arrow.path?.classList.toggle("aside", isAside(arrow.from) || isAside(arrow.to));
}

map.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  const box = event.target;
  const column = [...map.querySelectorAll(narrow.matches ? ".step" : `[data-column="${box.dataset.column}"]`)];
  const next = {
    ArrowRight: arrows.find((arrow) => arrow.from === box)?.to,
    ArrowLeft: arrows.find((arrow) => arrow.to === box)?.from,
    ArrowDown: column[column.indexOf(box) + 1],
    ArrowUp: column[column.indexOf(box) - 1],
  }[event.key];
  if (!next) return;
  event.preventDefault();
  next.focus();
});
for (const name of ["pointerover", "pointerleave", "focusin", "focusout"]) map.addEventListener(name, highlight);
map.parentElement.addEventListener("scroll", (event) => (scrolled = event.target.scrollLeft));
const changes = new MutationObserver(arrange);
changes.observe(map, { childList: true });
arrange();
new ResizeObserver(draw).observe(map);
