"""Reads the examples from the pages of the manual."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[1]
PAGES = [
    ROOT / "README.md",
    *sorted(
        path
        for folder in ("raftlog", "cli", "scripts", "tests")
        for path in (ROOT / folder).rglob("*.md")
    ),
]
FENCE = re.compile(r"^( *)```(\w*)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)


def blocks(page: str) -> list[tuple[str, str]]:
    """Return the language and the text of each block of code."""
    return [
        (language, re.sub(f"(?m)^{indent}", "", text))
        for indent, language, text in FENCE.findall(page)
    ]


def steps(console: str) -> list[tuple[str, list[str]]]:
    """Return each command of a block with `$` prompts, and the lines of its output."""
    return [
        (command, shown.splitlines())
        for command, shown in re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", console, re.MULTILINE)
    ]


def typed_lines(page: str) -> list[str]:
    """Return the lines that a reader types into a shell. A backslash joins a line to the next."""
    lines: list[str] = []
    for language, text in blocks(page):
        joined = text.replace("\\\n", "")
        if language == "sh":
            lines += joined.splitlines()
        else:
            lines += [command for command, _ in steps(joined)]
    return lines
