"""Writes README's table of faults, from two tables of the page of benchmarks.

`scripts/bench faults --write` puts them between the markers `links` and `machines`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from manual.markdown import inside

MARKER: Final = "faults"
OURS: Final = "raftlog"
THEIRS: Final = "Apache Kafka"  # The name of its column continues with the version.
CLIENT_NAMES: Final = {"java": "Java"}
# The forms in which the benchmarks print what writes suffer, and README's words for each.
WORDS: Final = {
    r"[\d.,]+ s": r"\g<0>",
    "(- a write, )?throughout": "until the repair",
    r"[\d.,]+ m?s a write after ([\d.,]+ s)": r"slow writes for \1",
    r"([\d.,]+ m?s) a write, throughout": r"\1 for each write, until the repair",
}


def faults(benchmarks_page: str) -> str:
    """Return the pauses in writes for broken links, and then those for one bad machine.

    Raises:
        LookupError: The page has a cell that is not a measured pause.
    """
    rows = [
        *_rows(inside(benchmarks_page, "links"), _pause_of_slowest_client),
        *_rows(inside(benchmarks_page, "machines"), _pause_of_each_client),
    ]
    lines = [f"| fault | {OURS} | {THEIRS} |", "|---|--:|--:|"]
    lines += [f"| {' | '.join(row)} |" for row in rows]
    return "\n".join(lines) + "\n"


def _rows(table: str, pause: Callable[[str], str]) -> list[list[str]]:
    lines = [
        [cell.strip() for cell in line.strip().strip("|").split("|")]
        for line in table.splitlines()
        if line.startswith("|")
    ]
    rows = []
    for fault, *cells in lines[2:]:
        by_system = dict(zip(lines[0][1:], cells, strict=True))
        theirs = [pause(cell) for system, cell in by_system.items() if system.startswith(THEIRS)]
        rows.append([fault, pause(by_system[OURS]), theirs[0] if theirs else "not measured"])
    return rows


def _pause_of_slowest_client(cell: str) -> str:
    """Return the first figure of a cell such as `2.3 s / 3.2 s / 0.2 s`."""
    return _in_words(cell.partition(" / ")[0])


def _pause_of_each_client(cell: str) -> str:
    """Reword a cell such as `confluent-kafka: 4.9 s; java: 4.8 s`. Equal pauses appear once."""
    pauses = {}
    for part in cell.split("; "):
        client, _, pause = part.rpartition(": ")  # A pace is that of all clients together.
        pauses[CLIENT_NAMES.get(client, client)] = _in_words(pause)
    different = set(pauses.values())
    if len(different) == 1:
        return different.pop()
    return "<br>".join(f"{client}: {pause}" for client, pause in pauses.items())


def _in_words(pause: str) -> str:
    for form, words in WORDS.items():
        if found := re.fullmatch(form, pause):
            return found.expand(words)
    raise LookupError(f"{pause!r} in the page of benchmarks is not a measured pause")
