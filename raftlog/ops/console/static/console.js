// What all pages need. Pages work without it, except for what happens by itself.
import "./refresh.js";
import "./keys.js";

// A second press would repeat a change, and its answer would replace that of the first press.
const PENDING_MS = 30_000; // The user may have stopped the request, which no event tells.
const pending = new Set();

document.addEventListener("submit", (event) => {
  const form = event.target;
  if (form.getAttribute("method") !== "post") return;
  const change = JSON.stringify([form.getAttribute("action"), ...new FormData(form, event.submitter)]);
  if (pending.has(change)) return event.preventDefault();
  pending.add(change);
  setTimeout(() => pending.delete(change), PENDING_MS);
});
addEventListener("pagehide", () => pending.clear());

document.addEventListener("click", async (event) => {
  const button = event.target.closest("[data-copy]");
  if (!button) return;
  const source = document.getElementById(button.dataset.copy);
  await navigator.clipboard.writeText(source.value ?? source.textContent);
  const label = button.textContent;
  button.textContent = "Copied";
  setTimeout(() => (button.textContent = label), 1200);
});
