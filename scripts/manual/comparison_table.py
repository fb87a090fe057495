"""Reads and writes the manual's full table of raftlog beside Apache Kafka."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from math import floor, log10
from typing import Final, NamedTuple

from manual.markdown import between, joined

MARKER: Final = "comparison"
HEADING: Final = "### Results of"
INDENT: Final = "  "  # A row that begins with it says more about the row above.
SHOWN_INDENT: Final = "… "
MISSING: Final = "-"  # Stands for a figure that only raftlog has.
FLOOR: Final = f"{INDENT}floor:"  # Begins the name of a measurement of a stub server.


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
        if self.theirs in (MISSING, ""):
            return None
        ours, theirs = (
            float(value.split()[0].replace(",", "")) for value in (self.ours, self.theirs)
        )
        if min(ours, theirs) <= 0 or "%" in self.ours:
            return None
        return ours / theirs if self.ours.endswith("/s") else theirs / ours

    @property
    def ratio_text(self) -> str:
        if self.ratio is None:
            return ""
        decimals = 2 if self.ratio < 10 else 0
        return f"{self.ratio:.{decimals}f}"


class Workload(NamedTuple):
    """The rows of one workload, and the machine and Python that they were measured on."""

    machine: str
    rows: Sequence[Row]


def make_row(what: str, *, ours: str, theirs: str) -> Row:
    """Return the row for a measurement.

    A floor is measured in raftlog's place, but is not a figure of raftlog. So it goes into the
    row's name, and both columns stay empty.
    """
    if what.startswith(FLOOR):
        return Row(f"{what} ({ours})", "", "")
    return Row(what, ours, theirs)


def two_digits(value: float) -> str:
    """Return a positive number with two significant digits, such as 0.50, 6.0 or 2,600."""
    rounded = float(f"{value:.2g}")
    decimals = max(0, 1 - floor(log10(rounded)))
    return f"{rounded:,.{decimals}f}"


def read(page: str) -> dict[str, Workload]:
    """Return the workloads of the page by their name."""
    results = page.partition(f"<!-- {MARKER} -->")[2].partition(f"<!-- /{MARKER} -->")[0]
    sections = re.findall(rf"{HEADING} `(.+)`\n\n(.*)\.\n\n((?:\|.*\n)+)", results)
    assert len(sections) == results.count(HEADING), "a workload lacks its machine or its table"
    return {
        name: Workload(machine, [_read_row(line) for line in table.splitlines()[2:]])
        for name, machine, table in sections
    }


def _read_row(line: str) -> Row:
    what, ours, theirs, _ = (cell.strip() for cell in line.split("|")[1:-1])
    if what.startswith(SHOWN_INDENT):
        what = INDENT + what.removeprefix(SHOWN_INDENT)
    return Row(what, ours, theirs)


def written(page: str, workloads: Mapping[str, Workload], *, other: str) -> str:
    """Return the page with a section for each of these workloads."""
    header = [f"| what | raftlog | {other} | times as good |", "|---|--:|--:|--:|"]
    blocks = []
    for name, workload in workloads.items():
        lines = [_written_row(row) for row in workload.rows if _is_shown(row)]
        table = "\n".join([*header, *lines])
        blocks += [f"{HEADING} `{name}`", f"{workload.machine}.", table]
    return between(page, MARKER, joined(blocks))


def _is_shown(row: Row) -> bool:
    """True for a row that compares both systems, except a resource of which raftlog needs less."""
    if row.theirs in (MISSING, ""):
        return False
    is_resource = row.is_detail and any(word in row.what for word in ("CPU", "memory"))
    return not is_resource or row.ratio is None or row.ratio < 1


def _written_row(row: Row) -> str:
    """Return a line of the table. The ratio is bold where raftlog is behind."""
    what = SHOWN_INDENT + row.what.strip() if row.is_detail else row.what
    ratio = "" if row.ratio is None else two_digits(row.ratio)
    if ratio and float(ratio.replace(",", "")) < 1:
        ratio = f"**{ratio}**"
    return f"| {what} | {row.ours} | {row.theirs} | {ratio} |"
