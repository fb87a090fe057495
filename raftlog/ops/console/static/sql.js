// The page for SQL: Ctrl+Enter runs the query, and the button shows that it is running.

const form = document.getElementById("sql");
const button = form.querySelector("button");

form.addEventListener("keydown", (event) => {
  if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) form.requestSubmit();
});
form.addEventListener("submit", () => (button.textContent = "Running …"));
for (const name of ["pageshow", "input"]) addEventListener(name, () => (button.textContent = "Run"));
