// Brings parts of a page up to date: elements with an id and data-refresh="SECONDS". Their text comes from the same address, or from
// that in data-source. A list is searched while the user types.

const FAILED_AFTER = 2; // Requests. One may fail while a node is replaced.
const TYPING_MS = 150;

let failures = 0;
const requests = new Map(); // The number of the latest request to each source.

function sourceOf(element) {
  return element.dataset.source || location.pathname + location.search;
}

async function refresh(source) {
  const number = (requests.get(source) ?? 0) + 1;
  requests.set(source, number);
  let response = null;
  let page = null;
  try {
    response = await fetch(source, { headers: { "X-Refresh": "1" }, redirect: "manual" });
    page = new DOMParser().parseFromString(await response.text(), "text/html");
  } catch {
    // The console has ended, or the computer was asleep.
  }
  const isCurrent = number === requests.get(source);
  failures = response?.ok ? 0 : failures + 1;
  document.body.classList.toggle("stale", failures >= FAILED_AFTER);
  if (!response?.ok || !isCurrent) return;
  for (const element of document.querySelectorAll("[id][data-refresh]")) {
    if (sourceOf(element) !== source) continue;
    if ("reload" in element.dataset) location.reload();
    const found = page.getElementById(element.id);
    if (found && !isInUse(element)) replace(element, found);
  }
}

// True while the user types into the element or has selected a part of it.
function isInUse(element) {
  const selection = getSelection();
  const isSelected = selection && !selection.isCollapsed && element.contains(selection.anchorNode);
  return isSelected || (element.contains(document.activeElement) && document.activeElement.matches("input, select, textarea"));
}

function replace(element, found) {
  const opened = [...element.querySelectorAll("details[open][id]")].map((details) => details.id);
  for (const id of opened) found.querySelector(`#${CSS.escape(id)}`)?.setAttribute("open", "");
  if (element.innerHTML === found.innerHTML) return;
  const focused = element.contains(document.activeElement) ? document.activeElement : null;
  const scrolled = [...element.querySelectorAll(".scroll")].map((part) => [part.scrollLeft, part.scrollTop]);
  element.replaceChildren(...found.childNodes);
  element.querySelectorAll(".scroll").forEach((part, index) => part.scrollTo(...(scrolled[index] ?? [0, 0])));
  if (focused) {
    const same = focused.id ? `#${CSS.escape(focused.id)}` : `a[href="${CSS.escape(focused.getAttribute("href"))}"]`;
    element.querySelector(same)?.focus({ preventScroll: true });
  }
  element.dispatchEvent(new Event("refreshed"));
}

// One request for all elements with the same source, as often as the most eager one wants.
const pauses = new Map();
for (const element of document.querySelectorAll("[id][data-refresh]")) {
  const source = element.dataset.source ?? "";
  pauses.set(source, Math.min(pauses.get(source) ?? Infinity, Number(element.dataset.refresh)));
}
for (const [source, seconds] of pauses) {
  const again = async () => {
    if (!document.hidden) await refresh(source || location.pathname + location.search);
    setTimeout(again, seconds * 1000);
  };
  setTimeout(again, source && location.pathname !== source ? 0 : seconds * 1000);
}

let typing = 0;
document.addEventListener("input", (event) => {
  const form = event.target.closest("form.search");
  if (!form) return;
  clearTimeout(typing);
  typing = setTimeout(() => {
    const fields = [...new FormData(form)].filter(([, value]) => value !== "");
    history.replaceState(null, "", `${location.pathname}?${new URLSearchParams(fields)}`);
    refresh(location.pathname + location.search);
  }, TYPING_MS);
});
