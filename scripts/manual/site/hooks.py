"""Hooks for MkDocs: the navigation from index.md, and tables that fit the screen."""

from __future__ import annotations

import itertools
import re
from pathlib import Path
from typing import Any

HEADING = re.compile(r"(##|###) (.+)")
LISTED_PAGE = re.compile(r"- \[(.+)\]\((.+\.md)\)")
TABLE = re.compile(r"<table>.*?</table>", re.DOTALL)
COLUMN_HEADING = re.compile(r"<th\b[^>]*>(.*?)</th>")
CODE = re.compile(r"<code>.*?</code>")
TAG = re.compile(r"<[^>]*>")
PHONE_COLUMNS_MAX = 2


def on_files(files: Any, *, config: Any) -> Any:
    """Set the navigation. This hook runs for each build, so `--serve` follows the index, too."""
    index = Path(config.docs_dir, "index.md").read_text(encoding="utf-8")
    config.nav = navigation(index)
    return files


def navigation(index: str) -> list[dict[str, Any]]:
    """Return a section for each `##` heading and a group for each `###`, with the listed pages."""
    sections: list[dict[str, Any]] = [{"Home": "index.md"}]
    section: list[dict[str, Any]] = []
    entries = section  # The list that gets the next page: a section, or a group in it.
    for line in index.splitlines():
        if heading := HEADING.fullmatch(line):
            level, title = heading.groups()
            entries = []
            if level == "##":
                section = entries
                sections.append({title: entries})
            else:
                section.append({title: entries})
        elif page := LISTED_PAGE.fullmatch(line):
            title, path = page.groups()
            entries.append({title: path})
    return sections


def on_page_content(html: str, **_: Any) -> str:
    """Prepare each table of a page."""
    return TABLE.sub(lambda table: readable_table(table[0]), html)


def readable_table(table: str) -> str:
    """Let long names break, and label the cells of a table that is too wide for a phone."""
    table = CODE.sub(lambda code: breakable_code(code[0]), table)
    headings = [TAG.sub("", heading) for heading in COLUMN_HEADING.findall(table)]
    has_figures = "text-align: right" in table  # Figures are easier to compare in columns.
    if has_figures or len(headings) <= PHONE_COLUMNS_MAX:
        return table

    # manual.css shows each row as a block, with these labels in front of the cells.
    labels = itertools.cycle(heading.replace('"', "&quot;") for heading in headings)
    return re.sub("<td", lambda _: f'<td data-label="{next(labels)}"', table)


def breakable_code(code: str) -> str:
    """Allow a line break after each dot, underscore and slash inside a name."""
    code = code.replace("\\|", "|")  # Unlike GitHub, MkDocs keeps this escape inside code.
    return re.sub(r"(?<=[A-Za-z][._/])(?=[A-Za-z])", "<wbr>", code)
