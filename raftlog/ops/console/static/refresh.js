// Brings parts of a page up to date: elements with an id and data-refresh="SECONDS". Their text comes from the same address, or from
// that in data-source. A list is searched while the user types.
import { ownAddress, parsed, repeat, report, request, showFresh, showLate, showStale } from "./stale.js";

export { showFresh, showStale } from "./stale.js";

const PAGE = "page"; // The source of the elements without data-source. Its address changes with a search.
const LATE_MS = 5000; // The console waits much longer for a cluster that hangs.
const TYPING_MS = 150;
const FIELDS = "input, select, textarea";
const HELD = "This page has changed. It waits until you click outside of the field or the selected text.";

const requests = new Map(); // The number of the latest request to each source.
const shown = new Set([PAGE, location.pathname]); // The sources whose text is on the page.
const completeMs = new Map(); // When all elements of each source were last up to date.

function sourceOf(element) {
  return element.dataset.source ?? PAGE;
}

function elementsOf(source) {
  return [...document.querySelectorAll("[id][data-refresh]")].filter((element) => sourceOf(element) === source);
}

async function refresh(source) {
  const number = (requests.get(source) ?? 0) + 1;
  requests.set(source, number);
  const isLatest = () => number === requests.get(source);
  const isOutagePage = document.querySelector("[data-reload]") !== null; // It has no state, and shows the reason itself.
  // Other sources, such as queries, may be slow in a healthy cluster.
  const late = setTimeout(() => source === PAGE && !isOutagePage && isLatest() && showLate(source), LATE_MS);
  const answer = await request(source === PAGE ? ownAddress() : source);
  clearTimeout(late);
  if (!isLatest() || (isOutagePage && answer.status === 503)) return;
  if (!answer.reason) return update(source, parsed(answer.text));
  report(answer, source, { isShown: shown.has(source) });
  if (!shown.has(source)) elementsOf(source).forEach((element) => (element.textContent = answer.reason));
}

function update(source, page) {
  shown.add(source);
  let isHeld = false;
  for (const element of elementsOf(source)) {
    if ("reload" in element.dataset) location.replace(ownAddress());
    const found = page.getElementById(element.id);
    if (!found) continue;
    if (isInUse(element)) isHeld ||= element.textContent !== found.textContent;
    else replace(element, found);
    // A preview follows the cluster only until it can be confirmed.
    if (source === PAGE && !("refresh" in found.dataset) && !isInUse(element)) delete element.dataset.refresh;
  }
  if (!isHeld) {
    completeMs.set(source, performance.now());
    showFresh(source);
  } else if (performance.now() - (completeMs.get(source) ?? 0) >= LATE_MS) {
    showStale(HELD, source);
  }
}

// True while the user types into the element or has selected a part of it.
function isInUse(element) {
  const selection = getSelection();
  const isSelected = selection && !selection.isCollapsed && element.contains(selection.anchorNode);
  return isSelected || (element.contains(document.activeElement) && document.activeElement.matches(FIELDS));
}

// Hidden fields tell similar forms apart.
function identityOf(form) {
  const hidden = [...form.querySelectorAll("input[type=hidden]")].map((field) => [field.name, field.value]);
  return JSON.stringify([form.getAttribute("action"), hidden]);
}

// Give a form's successor the input that the user has typed, or that an error has put back.
function keepInput(form, element) {
  const successor = [...element.querySelectorAll("form")].find((each) => identityOf(each) === identityOf(form));
  if (!successor) return;
  successor.dataset.edited = "";
  const fields = [...successor.querySelectorAll(FIELDS)];
  form.querySelectorAll(FIELDS).forEach(({ name, value, checked }, index) => {
    if (fields[index]?.name === name) Object.assign(fields[index], { value, checked });
  });
}

function replace(element, found) {
  const opened = [...element.querySelectorAll("details[open][id]")].map((details) => details.id);
  for (const id of opened) found.querySelector(`#${CSS.escape(id)}`)?.setAttribute("open", "");
  if (element.innerHTML === found.innerHTML) return;
  const focused = element.contains(document.activeElement) ? document.activeElement : null;
  const scrolled = [...element.querySelectorAll(".scroll")].map((part) => [part.scrollLeft, part.scrollTop]);
  const edited = element.querySelectorAll("form[data-edited]");
  element.replaceChildren(...found.childNodes);
  for (const form of edited) keepInput(form, element);
  element.querySelectorAll(".scroll").forEach((part, index) => part.scrollTo(...(scrolled[index] ?? [0, 0])));
  if (focused) {
    const same = focused.id ? `#${CSS.escape(focused.id)}` : `a[href="${CSS.escape(focused.getAttribute("href"))}"]`;
    element.querySelector(same)?.focus({ preventScroll: true });
  }
  element.dispatchEvent(new Event("refreshed"));
}

// One request for all elements with the same source, as often as the most eager one wants.
const sources = new Set([...document.querySelectorAll("[id][data-refresh]")].map(sourceOf));
for (const source of sources) {
  const pauseMs = 1000 * Math.min(...elementsOf(source).map((element) => Number(element.dataset.refresh)));
  repeat(() => refresh(source), source, { pauseMs, firstMs: shown.has(source) ? pauseMs : 0 });
}

let typing = 0;
document.addEventListener("input", (event) => {
  event.target.closest("form")?.setAttribute("data-edited", "");
  const form = event.target.closest("form.search");
  if (!form) return;
  clearTimeout(typing);
  typing = setTimeout(() => {
    const fields = [...new FormData(form)].filter(([, value]) => value !== "");
    history.replaceState(null, "", `${location.pathname}?${new URLSearchParams(fields)}`);
    refresh(PAGE);
  }, TYPING_MS);
});
