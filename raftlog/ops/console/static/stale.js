// Keeps old state from looking current. While an update fails, the page is dimmed, and a banner shows the reason and the age.
// A source is whatever updates a part of the page. The banner stays until all sources have recovered.

const RETRY_MS = 3000;
const REQUEST_MS_MAX = 120_000; // A connection may die without an error.
const LATE = "The console or the cluster has not answered yet.";
const UNITS = [["d", 86400], ["h", 3600], ["min", 60], ["s", 1]];

const loadedMs = Date.now();
const updatedMs = new Map(); // The last success of each source.
const reasons = new Map(); // Why each failing source fails.

const banner = document.createElement("p");
const reasonText = banner.appendChild(document.createElement("strong"));
const ageText = banner.appendChild(document.createElement("span"));
banner.id = "stale";
reasonText.setAttribute("role", "alert"); // The age is outside of it, or a screen reader would speak every second.

export function showStale(reason, source = "") {
  reasons.set(source, reason);
  draw();
}

// A known reason says more than this one.
export function showLate(source) {
  if (!reasons.has(source)) showStale(LATE, source);
}

export function showFresh(source = "") {
  reasons.delete(source);
  updatedMs.set(source, Date.now());
  draw();
}

// For a source that the user has switched off. Its last success stays, because nothing was updated.
export function dismiss(source) {
  reasons.delete(source);
  draw();
}

function draw() {
  document.body.classList.toggle("stale", reasons.size > 0);
  if (!reasons.size) return banner.remove();
  const reason = [...reasons.values()].find((each) => each !== LATE) ?? LATE;
  if (reasonText.textContent !== reason) reasonText.textContent = reason;
  const sinceMs = Math.min(...[...reasons.keys()].map((source) => updatedMs.get(source) ?? loadedMs));
  const seconds = Math.max(1, (Date.now() - sinceMs) / 1000);
  const [unit, size] = UNITS.find(([, size]) => seconds >= size);
  ageText.textContent = ` Not up to date: last updated ${Math.floor(seconds / size)} ${unit} ago.`;
  if (!banner.isConnected) document.getElementById("main").before(banner);
}
setInterval(draw, 1000);

export function ownAddress() {
  return location.pathname + location.search;
}

export function parsed(text) {
  return new DOMParser().parseFromString(text, "text/html");
}

// Returns `{ text }`, or `{ reason, status }` after a failure. The status is 0 if there was no answer.
export async function request(address) {
  const get = (each) => fetch(each, { headers: { "X-Refresh": "1" }, redirect: "manual", signal: AbortSignal.timeout(REQUEST_MS_MAX) });
  try {
    const response = await get(address);
    if (response.type === "opaqueredirect") {
      // If the page itself is redirected, the session has ended. Loading it leads to the sign-in page, also to that of a proxy.
      if ((await get(ownAddress())).type === "opaqueredirect") location.replace(ownAddress());
      return { reason: "The console has redirected the request. Load the page again.", status: 303 };
    }
    const text = await response.text();
    if (response.ok) return { text };
    const problem = parsed(text).querySelector("#problem .message, main > .message.bad")?.textContent;
    return { reason: problem ?? `The request failed with HTTP status ${response.status}.`, status: response.status };
  } catch {
    return { reason: "The console does not answer.", status: 0 };
  }
}

// Shows the result of a request in the banner. A part that was refused from the start has no old state, so it does not dim the others.
export function report({ reason, status }, source, { isShown }) {
  const isRefused = status >= 300 && status < 500;
  if (reason && (isShown || !isRefused)) showStale(reason, source);
  else showFresh(source);
}

// Calls `update` again and again while the page is visible: sooner after a failure of the source, and at once when the user returns.
export async function repeat(update, source, { pauseMs, firstMs = 0 }) {
  let wake = null;
  const pause = (ms) => new Promise((resolve) => setTimeout((wake = resolve), ms));
  document.addEventListener("visibilitychange", () => wake());
  await pause(firstMs);
  for (;;) {
    if (!document.hidden) await update().catch(reportError);
    await pause(reasons.has(source) ? Math.min(pauseMs, RETRY_MS) : pauseMs);
  }
}
