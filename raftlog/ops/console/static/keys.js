// Keys: an element with data-key="/" is focused or pressed by that key; j and k go through the links of a list.

const typing = "input, select, textarea, [contenteditable]";

function step(by) {
  const links = [...document.querySelectorAll(".rows tbody a, .rows summary, .step")].filter((link) => link.offsetParent);
  const next = links.indexOf(document.activeElement) + by;
  links[Math.min(Math.max(next, 0), links.length - 1)]?.focus();
}

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.key === "Escape" && document.activeElement.matches(typing)) document.activeElement.blur();
  if (event.target.matches(typing)) return;
  if (event.key === "j" || event.key === "k") {
    step(event.key === "j" ? 1 : -1);
    return;
  }
  const element = document.querySelector(`[data-key="${CSS.escape(event.key)}"]`);
  if (!element) return;
  event.preventDefault();
  if (element.matches(typing)) element.select();
  else element.click();
});
