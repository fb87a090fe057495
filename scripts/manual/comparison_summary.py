"""Writes README's headlines and its table of speed, from the page of benchmarks.

Between the markers `summary`, that page has the table of headlines, the table of speed, and a
paragraph about the run. `scripts/bench release` writes them. Between the markers `traffic`, it has
the times of `scripts/bench traffic`, its counts, and a paragraph about that run.
"""

from __future__ import annotations

from typing import Final

from manual.figures import ratio_text
from manual.markdown import inside

MARKER: Final = "summary"
HEADLINES_MARKER: Final = "headlines"
MISSING: Final = "not measured"
TRAFFIC_MARKER: Final = "traffic"
# README's first rows: the label, the end of the load's name, and the column and unit of its figure.
TRAFFIC_ROWS: Final = (
    ("**12 partitions**, 1,000 records/s: median delay", "B, 12 partitions", 1, "ms"),
    ("**100 partitions**, 1,000 records/s: CPU time for a record", "B, 100 partitions", 3, "µs"),
    (
        "**100 partitions**, 4 producers, 4 consumers: highest rate",
        "100 partitions, 4 producers, 4 consumers",
        4,
        "records/s",
    ),
)
# To make room for them, README leaves out the rows that raftlog wins by the most.
LEFT_OUT: Final = "5 in flight"


def speeds(benchmarks_page: str) -> str:
    """Return the table of speed, with the versions and the machine."""
    lines = inside(benchmarks_page, MARKER).partition("\n\n")[2].splitlines(keepends=True)
    traffic = _traffic_rows(benchmarks_page)
    kept = [line for line in lines[2:] if not (traffic and LEFT_OUT in line)]
    return "".join([*lines[:2], *traffic, *kept])


def _traffic_rows(benchmarks_page: str) -> list[str]:
    """Return README's rows for keyed traffic. The first row of each load has Java's clients."""
    table = inside(benchmarks_page, TRAFFIC_MARKER).partition("\n\n")[0]
    loads = [line.strip("| ").replace("*", "").split(" | ") for line in table.splitlines()]
    rows = []
    for label, name, column, unit in TRAFFIC_ROWS if loads else ():
        cells = next(cells for cells in loads if cells[0].endswith(name))
        ours, theirs = cells[column].split(" / ")
        ratio = ratio_text(float(ours.replace(",", "")), float(theirs.replace(",", "")), unit)
        rows.append(f"| {label} | {ours} {unit} |  | {theirs} {unit} |  | {ratio} |\n")
    return rows


def headlines(benchmarks_page: str) -> str:
    """Return README's sentences about the first table, or nothing if it lacks a figure."""
    table = inside(benchmarks_page, MARKER).partition("\n\n")[0]
    if MISSING in table:
        return ""
    rows = [line.split(" | ") for line in table.splitlines()[2:]]
    start, memory, pause = (row[1] for row in rows)
    their_start, their_memory, their_pause = (row[2] for row in rows)
    return (
        f"On [a small machine](#speed), three nodes start in {start}, an idle node uses {memory}, "
        f"and writes resume {pause} after a leader is killed.\n"
        f"On the same machine, Apache Kafka needs {their_start} to start, "
        f"{their_memory} for each node, and {their_pause} to resume.\n"
    )
