"""Writes README's headlines and its table of speed, from the page of benchmarks.

Between the markers `summary`, that page has the table of headlines, the table of speed, and a
paragraph about the run. `scripts/bench release` writes them.
"""

from __future__ import annotations

from typing import Final

from manual.markdown import inside

MARKER: Final = "summary"
HEADLINES_MARKER: Final = "headlines"
MISSING: Final = "not measured"


def speeds(benchmarks_page: str) -> str:
    """Return the table of speed, with the versions and the machine."""
    return inside(benchmarks_page, MARKER).partition("\n\n")[2]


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
