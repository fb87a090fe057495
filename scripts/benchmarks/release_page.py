"""Write the saved results of `scripts/bench release` into the page of benchmarks and README."""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Mapping, Sequence
from math import floor, log10
from pathlib import Path
from typing import Final

from clusters.kafka_cluster import KafkaCluster
from clusters.local_cluster import LocalCluster
from manual import comparison_summary, pages
from manual.comparison_summary import MISSING
from manual.markdown import between, joined

from benchmarks.measures import Measure
from benchmarks.release_loads import ROWS, VARIANT_ROWS
from benchmarks.results import Result, load
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.files import replace_file

KAFKA_FLUSHING: Final = f"{KafkaCluster.name}, flushing"
NODES: Final = "nodes"
FAILOVER: Final = "failover"
NAMES: Final = (NODES, *ROWS, *VARIANT_ROWS, FAILOVER)
# The label of each headline, the result that has it, and its place in that result.
HEADLINES: Final = (
    ("start three new nodes", NODES, 0),
    ("memory of an idle node", NODES, 1),
    ("pause in writes after `kill -9` of a leader", FAILOVER, 0),
)


def write_page(path: Path, directory: Path = pages.DOCS) -> None:
    """Write the results in a file into both pages. Raises ClientError.

    A row that the file lacks is shown as not measured.
    """
    results = load(path)
    descriptions = {result.machine for result in results.values()}
    problem = ClientError(f"{path} does not have the results of one run of `scripts/bench release`")
    if len(descriptions) != 1 or not results.keys() <= set(NAMES):
        raise problem
    try:
        summary = joined([_headlines(results), _speeds(results), f"{descriptions.pop()}."])
    except LookupError, ValueError, ZeroDivisionError:
        raise problem from None

    page_path = directory / pages.BENCHMARKS
    page = between(page_path.read_text(encoding="utf-8"), comparison_summary.MARKER, summary)
    readme_path = directory / pages.README
    readme = readme_path.read_text(encoding="utf-8")
    readme = between(readme, comparison_summary.MARKER, comparison_summary.speeds(page))
    readme = between(
        readme, comparison_summary.HEADLINES_MARKER, comparison_summary.headlines(page)
    )
    replace_file(page_path, page, keeps_access=True)
    replace_file(readme_path, readme, keeps_access=True)


def _headlines(results: Mapping[str, Result]) -> str:
    systems = (LocalCluster.name, KafkaCluster.name)
    rows = [[label, *_cells(results.get(name), systems, place)] for label, name, place in HEADLINES]
    return _table(["what", "raftlog", "Kafka, default", "times as good"], rows)


def _speeds(results: Mapping[str, Result]) -> str:
    systems = (LocalCluster.name, KAFKA_FLUSHING, KafkaCluster.name)
    rows = []
    for name, row in ROWS.items():
        rows.append([row.label, *_cells(results.get(name), systems)])
        rows += [
            [f"… {variant.label}", *_cells(results.get(variant_name), systems)]
            for variant_name, variant in VARIANT_ROWS.items()
            if variant.like == name
        ]
    figures = ["raftlog", "Kafka, flushing", "Kafka, default"]
    return _table(["what", *figures, "against flushing", "against default"], rows)


def _cells(result: Result | None, systems: Sequence[str], place: int = 0) -> list[str]:
    """Return the median of each system, and then how many times as good raftlog is as each."""
    if result is None:
        return [MISSING, *[""] * (2 * len(systems) - 2)]
    measures = [result.systems[system][place] for system in systems]
    figures = [f"{two_digits(statistics.median(each.samples))} {each.unit}" for each in measures]
    return [*figures, *(_ratio(measures[0], theirs) for theirs in measures[1:])]


def _ratio(ours: Measure, theirs: Measure) -> str:
    """Return how many times as good raftlog is. A loss is marked."""
    ratio = statistics.median(ours.samples) / statistics.median(theirs.samples)
    text = two_digits(ratio if ours.unit.endswith("/s") else 1 / ratio)
    return f"**{text}, behind**" if text.startswith("0.") else text


def two_digits(value: float) -> str:
    """Return a positive number with two significant digits, such as 0.50, 6.0 or 2,600."""
    rounded = float(f"{value:.2g}")
    decimals = max(0, 1 - floor(log10(rounded)))
    return f"{rounded:,.{decimals}f}"


def _table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    header, *lines = (f"| {' | '.join(cells)} |" for cells in (columns, *rows))
    return "\n".join([header, "|---|" + "--:|" * (len(columns) - 1), *lines])


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench page", description=__doc__)
    parser.add_argument("file", type=Path, help="the file that `scripts/bench release` has saved")
    try:
        write_page(parser.parse_args().file)
    except ClientError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
