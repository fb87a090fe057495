// Removes a preview, with its button, when the user edits the form that it was computed from.
document.getElementById("target")?.addEventListener("input", () => document.getElementById("preview")?.remove());
