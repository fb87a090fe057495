"""Reads and writes the table that the page of benchmarks begins with: raftlog beside Apache Kafka."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from manual.markdown import between

MARKER: Final = "comparison"
INDENT: Final = "  "  # A row that begins with it says more about the row above.
SHOWN_INDENT: Final = "… "
MISSING: Final = "-"  # Stands for a figure that only raftlog has.


class Row(NamedTuple):
    """The name of a measurement, and the figures of both systems with their unit."""

    what: str
    ours: str
    theirs: str

    @property
    def is_detail(self) -> bool:
        return self.what.startswith(INDENT)

    @property
    def ratio(self) -> float | None:
        """How many times as good raftlog is.

        More is better only for rates. Percentages, and figures that are not positive, have no
        ratio.
        """
        if self.theirs == MISSING:
            return None
        ours, theirs = (
            float(value.split()[0].replace(",", "")) for value in (self.ours, self.theirs)
        )
        if min(ours, theirs) <= 0 or "%" in self.ours:
            return None
        return ours / theirs if self.ours.endswith("/s") else theirs / ours

    @property
    def ratio_text(self) -> str:
        return "" if self.ratio is None else f"{self.ratio:.{2 if self.ratio < 10 else 0}f}"


def read(page: str) -> dict[str, list[Row]]:
    """Return the rows of the table by the name of their workload."""
    table = page.partition(f"<!-- {MARKER} -->")[2].partition(f"<!-- /{MARKER} -->")[0]
    workloads: dict[str, list[Row]] = {}
    name = ""
    for line in [line for line in table.splitlines() if line.startswith("|")][2:]:
        first, what, ours, theirs, _ = (cell.strip() for cell in line.split("|")[1:-1])
        name = first.strip("`") or name
        if what.startswith(SHOWN_INDENT):
            what = INDENT + what.removeprefix(SHOWN_INDENT)
        workloads.setdefault(name, []).append(Row(what, ours, theirs))
    return workloads


def written(page: str, workloads: Mapping[str, Sequence[Row]], *, other: str, machine: str) -> str:
    """Return the page with a table of these rows. A ratio is bold where raftlog is behind."""
    lines = [f"| workload | what | raftlog | {other} | times as good |", "|---|---|--:|--:|--:|"]
    for name, rows in workloads.items():
        for number, row in enumerate(rows):
            what = SHOWN_INDENT + row.what.strip() if row.is_detail else row.what
            ratio = f"**{row.ratio_text}**" if float(row.ratio_text or 1) < 1 else row.ratio_text
            lines.append(
                f"| {'' if number else f'`{name}`'} | {what} | {row.ours} | "
                f"{row.theirs} | {ratio} |"
            )
    return between(page, MARKER, "\n".join([*lines, "", f"Machine: {machine}.", ""]))
