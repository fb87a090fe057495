"""Writes the results as Markdown.

It writes a list of all features with their exceptions, and a short table with one line per group of
features.
"""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from .outcome import FAILS, MISSING, WORKS, Cell

COLUMNS_MAX: Final = 100
Column = Mapping[tuple[str, str], Cell]  # One client's cells, by (group, feature).


@dataclass
class Results:
    """The results of one run. Client names include the version."""

    columns: dict[str, dict[tuple[str, str], Cell]] = field(default_factory=dict)
    # By heading, such as "Kafka's own tools": the cells by name.
    programs: dict[str, dict[str, Cell]] = field(default_factory=dict)
    skipped: list[str] = field(default_factory=list)

    def cells(self) -> list[tuple[str, Cell]]:
        """Return all cells with their names."""
        of_clients = [
            (f"{client}, {group}: {name}", cell)
            for client, column in self.columns.items()
            for (group, name), cell in column.items()
        ]
        return of_clients + [
            (name, cell) for rows in self.programs.values() for name, cell in rows.items()
        ]

    def failures(self) -> list[str]:
        return [f"{name}: {cell.why}" for name, cell in self.cells() if cell.shown == FAILS]


def in_full(results: Results, groups: Mapping[str, Sequence[str]]) -> str:
    """Return all features with their exceptions, the reasons of failures, and what was skipped."""
    lines = []
    for group, features in groups.items():
        exceptions = {name: exceptions_of(results, group, name) for name in features}
        lines += section(group.capitalize(), exceptions)
    for heading, cells in results.programs.items():
        if cells:
            lines += section(heading, {name: cell.shown for name, cell in cells.items()})
    if failures := results.failures():
        lines += ["What fails:", "", *(f"- {failure}" for failure in failures), ""]
    if results.skipped:
        lines += ["Skipped:", "", *(f"- {reason}" for reason in results.skipped), ""]
    return "\n".join(lines)


def section(heading: str, outcomes: Mapping[str, str]) -> list[str]:
    """Return the lines of a list, with one item for all tests that have the same outcome."""
    lines = [f"### {heading}", ""]
    for outcome in dict.fromkeys(outcomes.values()):
        names = "; ".join(name for name in outcomes if outcomes[name] == outcome)
        item = f"- *{outcome or 'all clients'}:* {names}"
        lines += textwrap.wrap(item, COLUMNS_MAX, subsequent_indent="    ", break_on_hyphens=False)
    return [*lines, ""]


def exceptions_of(results: Results, group: str, feature: str) -> str:
    """Name the clients for which a feature fails or is not offered. Empty if it works for all."""
    clients_by_outcome: dict[str, list[str]] = {}
    for client, column in results.columns.items():
        outcome = column[group, feature].shown
        if outcome != WORKS:
            name_without_version = client.partition(" ")[0]
            clients_by_outcome.setdefault(outcome, []).append(name_without_version)
    return "; ".join(
        f"{outcome} in {', '.join(clients)}" for outcome, clients in clients_by_outcome.items()
    )


def in_short(results: Results, groups: Mapping[str, Sequence[str]]) -> str:
    """Return a table with the number of working features in each group."""
    lines = [
        f"| works / offered | {' | '.join(results.columns)} |",
        "|---|" + "--:|" * len(results.columns),
    ]
    for group in groups:
        shown = [
            counted([cell for (of, _), cell in column.items() if of == group])
            for column in results.columns.values()
        ]
        lines.append(f"| {group} | " + " | ".join(shown) + " |")
    for heading, rows in results.programs.items():
        if rows:
            lines += ["", f"{heading}: {counted(list(rows.values()))} work."]
    return "\n".join(lines) + "\n"


def counted(cells: Sequence[Cell]) -> str:
    works, offered = (
        sum(test(cell) for cell in cells)
        for test in (lambda cell: cell.shown == WORKS, lambda cell: cell.shown != MISSING)
    )
    return f"{works} / {offered}" if offered else "-"
