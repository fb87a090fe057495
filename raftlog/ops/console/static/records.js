// The list of records: opens a record in its place, continues a search, and adds new ones while it is live.
import { dismiss, parsed, repeat, request, showFresh, showLate, showStale } from "./stale.js";

const SOURCE = "live";
const SEARCH = "search";
const LIVE_MS = 1000;
const SEARCH_PAUSE_MS = 100;
const LATE_MS = 5000;
const ROWS_MAX = 500;
const HELD_PER_POLL_MAX = 100;

const section = document.getElementById("records");
let table = section.querySelector("table.records"); // A search that continues replaces both.
let body = table.tBodies[0];

// A click on a row opens it. The link in it leads to the page of the record, for another tab.
section.addEventListener("click", async (event) => {
  const row = event.target.closest("tr[id]");
  const isSelecting = !getSelection().isCollapsed;
  if (!row || isSelecting || event.ctrlKey || event.metaKey || event.shiftKey || event.target.closest("button")) return;
  event.preventDefault();
  if (row.nextElementSibling?.matches(".opened")) {
    row.nextElementSibling.remove();
    return;
  }
  const opened = document.createElement("tr");
  opened.className = "opened";
  const cell = opened.insertCell();
  cell.colSpan = table.tHead.rows[0].cells.length;
  cell.append("Reading the record …");
  row.after(opened);
  const { text, reason } = await request(row.querySelector("a").href);
  if (reason) cell.replaceChildren(problem(reason));
  else cell.replaceChildren(parsed(text).getElementById("record"));
});

let isSearching = true;

// The console keeps an unfinished search, so each answer has all matches so far.
async function continueSearch() {
  const link = section.querySelector("#searching a");
  if (!link || !isSearching) return;
  const { text, reason, status } = await request(link.href);
  if (!isSearching) return;
  if (!reason) {
    const page = parsed(text);
    showSearched(page.getElementById("records"));
    updateExport(page.querySelector("form.export"));
    showFresh(SEARCH);
  } else if (status === 0 || status >= 500) {
    showStale(reason, SEARCH);
    await new Promise((resolve) => setTimeout(resolve, LIVE_MS));
  } else {
    setSearching(false);
    section.querySelector("#searching").replaceWith(problem(reason));
  }
}

function showSearched(found) {
  for (const opened of body.querySelectorAll(":scope > .opened")) {
    found.querySelector(`#${opened.previousElementSibling.id}`)?.after(opened);
  }
  const chooser = section.querySelector(".chooser[open]");
  if (chooser) found.querySelector(".chooser")?.replaceWith(chooser);
  section.replaceChildren(...found.childNodes);
  table = section.querySelector("table.records");
  body = table.tBodies[0];
  setSearching(true);
}

// The form names the columns, which further matches may change.
function updateExport(found) {
  const form = document.querySelector("form.export");
  if (form.isEqualNode(found)) return;
  found.elements.count.value = form.elements.count.value;
  form.replaceWith(found);
}

function setSearching(isOn) {
  isSearching = isOn;
  dismiss(SEARCH);
  section.querySelector("#searching a")?.toggleAttribute("hidden", isOn);
  section.querySelector("#searching button")?.toggleAttribute("hidden", !isOn);
}

function problem(textContent) {
  return Object.assign(document.createElement("p"), { className: "message bad", textContent });
}

section.addEventListener("click", (event) => event.target.matches("#searching button") && setSearching(false));
setSearching(true);
if (section.querySelector("#searching")) repeat(continueSearch, SEARCH, { pauseMs: SEARCH_PAUSE_MS });

const button = document.getElementById("live");
let isLive = false;
let heldFrom = new Map(); // By partition, the first offset that an open transaction hid at the last poll.

// One loop calls this as long as the page is open, so two requests never start from the same position.
async function poll() {
  if (!isLive) return;
  const late = setTimeout(() => isLive && showLate(SOURCE), LATE_MS);
  const position = `after=${table.dataset.ends}&topic_id=${body.dataset.topicId}&held=${releasedPlaces().join("-")}`;
  const { text, reason, status } = await request(`${table.dataset.live}&${position}`);
  clearTimeout(late);
  if (!isLive) return;
  if (!reason) {
    const answer = parsed(text);
    updateMarks(answer);
    add(answer.getElementById("new"));
    showFresh(SOURCE);
  } else if (status === 0 || status >= 500) {
    showStale(reason, SOURCE);
  } else {
    setLive(false);
    showStale(`Live has stopped: ${reason}`, SOURCE);
  }
}

// Parses offsets by partition, such as "0.1200-3.17".
function offsetsOf(text) {
  return new Map(text.split("-").map((place) => place.split(".")));
}

// The rows that are marked as held back, but that no open transaction hides any more. The oldest come first.
function releasedPlaces() {
  const places = [...table.querySelectorAll("[data-held]")].map((mark) => mark.dataset.held);
  const released = places.filter((place) => {
    const [partition, offset] = place.split(".");
    return !heldFrom.has(partition) || Number(offset) < Number(heldFrom.get(partition));
  });
  return released.reverse().slice(0, HELD_PER_POLL_MAX);
}

function updateMarks(answer) {
  heldFrom = offsetsOf(answer.getElementById("new").dataset.heldFrom);
  for (const found of answer.querySelectorAll("[data-place]")) {
    table.querySelector(`[data-held="${found.dataset.place}"]`)?.replaceWith(...found.children);
  }
  const [note, newNote] = [document, answer].map((page) => page.getElementById("open-transaction"));
  if (!note.isEqualNode(newNote)) note.replaceWith(newNote);
}

function add(found) {
  table.dataset.ends = found.dataset.ends;
  if (!found.rows.length) return;
  for (const row of found.rows) row.classList.add("new");
  body.querySelector(":scope > tr:not([id], .opened, .gap)")?.remove(); // It says that there are no records.
  body.prepend(...found.rows);
  if (body.rows.length <= ROWS_MAX) return;
  while (body.rows.length > ROWS_MAX) body.lastElementChild.remove();
  continueBelowLastRow();
}

// Makes "Older" begin with the rows that were removed from the list. The page's own link would skip them.
function continueBelowLastRow() {
  const offsets = offsetsOf(table.dataset.ends);
  for (const row of body.querySelectorAll(":scope > tr[id]")) offsets.set(...row.id.slice(1).split("-"));
  const address = new URL(location.href);
  for (const name of ["live", "after", "search"]) address.searchParams.delete(name);
  address.searchParams.set("before", [...offsets].map((pair) => pair.join(".")).join("-"));

  const pager = document.querySelector("#records .pager");
  pager.querySelector("span").textContent = `Live keeps the newest ${ROWS_MAX} rows.`;
  const older = pager.querySelector("nav a") ?? pager.querySelector("nav").appendChild(document.createElement("a"));
  older.textContent ||= "Older";
  older.href = address;
}

function setLive(isOn) {
  isLive = isOn;
  if (isLive) setSearching(false); // Its next answer would replace the rows of Live.
  dismiss(SOURCE);
  button.setAttribute("aria-pressed", String(isLive));
  const address = new URL(location.href);
  if (isLive) address.searchParams.set("live", "1");
  else address.searchParams.delete("live");
  history.replaceState(null, "", address);
}

if (button) {
  button.hidden = false;
  button.addEventListener("click", () => setLive(!isLive));
  if (new URLSearchParams(location.search).has("live")) setLive(true);
  repeat(poll, SOURCE, { pauseMs: LIVE_MS });
}
