"""Write the saved results of `scripts/bench release` into the page of benchmarks and README."""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from clusters.kafka_cluster import KafkaCluster
from clusters.local_cluster import LocalCluster
from manual import comparison_summary, pages
from manual.comparison_summary import MISSING
from manual.figures import markdown_table, ratio_text, two_digits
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
    publish(comparison_summary.MARKER, summary, directory)


def publish(marker: str, content: str, directory: Path = pages.DOCS) -> None:
    """Write a part of the page of benchmarks, and README's figures from that page."""
    page_path = directory / pages.BENCHMARKS
    page = between(page_path.read_text(encoding="utf-8"), marker, content)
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
    return markdown_table(["what", "raftlog", "Kafka, default", "times as good"], rows)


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
    return markdown_table(["what", *figures, "against flushing", "against default"], rows)


def _cells(result: Result | None, systems: Sequence[str], place: int = 0) -> list[str]:
    """Return the median of each system, and then how many times as good raftlog is as each."""
    if result is None:
        return [MISSING, *[""] * (2 * len(systems) - 2)]
    measures = [result.systems[system][place] for system in systems]
    figures = [f"{two_digits(statistics.median(each.samples))} {each.unit}" for each in measures]
    return [*figures, *(_ratio(measures[0], theirs) for theirs in measures[1:])]


def _ratio(ours: Measure, theirs: Measure) -> str:
    return ratio_text(statistics.median(ours.samples), statistics.median(theirs.samples), ours.unit)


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
