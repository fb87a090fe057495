// The page for SQL: Ctrl+Enter runs the query, the button shows that it is running, and the chart stays.

const form = document.getElementById("sql");
const button = form.querySelector("button");

form.addEventListener("keydown", (event) => {
  if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) form.requestSubmit();
});
form.addEventListener("submit", (event) => {
  button.textContent = "Running …";
  if (!location.hash) return;
  // The fragment has the choices of the chart. An address that is the same would not be loaded again.
  event.preventDefault();
  const search = `?${new URLSearchParams(new FormData(form))}`;
  if (search === location.search) location.reload();
  else location.assign(form.action + search + location.hash);
});
for (const name of ["pageshow", "input"]) addEventListener(name, () => (button.textContent = "Run"));
