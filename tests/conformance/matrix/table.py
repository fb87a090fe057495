"""Writes the results as Markdown: a table of all features, and a short one with one line per group
of features.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from .outcome import FAILS, MISSING, WORKS, Cell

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
    """Return a table of all features, the reasons of failures, and what was skipped."""
    lines = [f"| | {' | '.join(results.columns)} |", "|---|" + "---|" * len(results.columns)]
    for group, features in groups.items():
        lines += [f"| **{group}** |" + " |" * len(results.columns)]
        lines += [
            f"| {name} | "
            + " | ".join(column[group, name].shown for column in results.columns.values())
            + " |"
            for name in features
        ]
    for heading, rows in results.programs.items():
        if rows:
            lines += [
                "",
                f"| {heading} | |",
                "|---|---|",
                *(f"| {name} | {cell.shown} |" for name, cell in rows.items()),
            ]
    if failures := results.failures():
        lines += ["", "What fails:", "", *(f"- {failure}" for failure in failures)]
    if results.skipped:
        lines += ["", "Skipped:", "", *(f"- {reason}" for reason in results.skipped)]
    return "\n".join(lines) + "\n"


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
