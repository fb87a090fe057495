"""Writes the short table that the page of benchmarks begins with, from the full comparison."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from manual import comparison_table
from manual.comparison_table import Row, two_digits

MARKER: Final = "summary"
TIE_RATIO_MAX: Final = 1.1  # A smaller difference is within the noise of the machine.


class Highlight(NamedTuple):
    """A row of the summary: its label, and the row of the full table that has its figures."""

    label: str
    workload: str
    what: str


HIGHLIGHTS: Final = (
    Highlight("start three new nodes", "nodes", "three fresh nodes: process start to all ready"),
    Highlight(
        "start three nodes with a year's data, until all groups work",
        "aged",
        "aged, start: all groups available",
    ),
    Highlight("memory of an idle node", "nodes", "three fresh nodes: idle memory (RSS) per node"),
    Highlight(
        "pause in writes after `kill -9` of a leader",
        "failover",
        "kill -9 of a leader to its next acked write: not the active controller",
    ),
    Highlight(
        "write batches, one replica",
        "throughput",
        "one librdkafka producer, 16 KiB batches, 100-byte records",
    ),
    Highlight(
        "write batches, three replicas",
        "transactions",
        "one librdkafka producer, acks=all, three replicas",
    ),
    Highlight(
        "write single records: 1 connection, 1 request in flight",
        "replicated-requests",
        "one small record a request, 1 connection, 1 in flight, 3 replicas",
    ),
    Highlight(
        "write single records: 100 connections, 1 request in flight",
        "replicated-requests",
        "one small record a request, 100 connections, 1 in flight, 3 replicas",
    ),
    Highlight(
        "write single records: 100 connections, 5 requests in flight",
        "replicated-requests",
        "one small record a request, 100 connections, 5 in flight, 3 replicas",
    ),
    Highlight(
        "commit an empty transaction",
        "transactions",
        "commit of an empty transaction, three nodes: to the answer",
    ),
    Highlight(
        "read from the page cache, one consumer",
        "consume",
        "1 librdkafka consumer, records of 100 bytes",
    ),
    Highlight("read from the disk, one consumer", "cold-read", "the consumer"),
)


def summary(comparison_page: str) -> str:
    """Return the short table, with figures rounded to two digits.

    Raises:
        LookupError: The full table lacks one of the rows.
    """
    workloads = comparison_table.read(comparison_page)
    lines = ["| what | raftlog | Apache Kafka | ahead |", "|---|--:|--:|---|"]
    for highlight in HIGHLIGHTS:
        row = _find(highlight, workloads)
        lines.append(
            f"| {highlight.label} | {_rounded(row.ours)} | {_rounded(row.theirs)} | {_ahead(row)} |"
        )
    return "\n".join(lines) + "\n"


def _find(highlight: Highlight, workloads: Mapping[str, Sequence[Row]]) -> Row:
    for row in workloads.get(highlight.workload, ()):
        if row.what.strip() == highlight.what and row.ratio is not None:
            return row
    raise LookupError(f"the summary needs the row {highlight.what!r} of {highlight.workload}")


def _rounded(figure: str) -> str:
    value, _, unit = figure.partition(" ")
    return f"{two_digits(float(value.replace(',', '')))} {unit}"


def _ahead(row: Row) -> str:
    """Return which system is ahead, and by what factor."""
    assert row.ratio is not None
    if row.ratio > TIE_RATIO_MAX:
        return f"raftlog, {two_digits(row.ratio)} times"
    if row.ratio < 1 / TIE_RATIO_MAX:
        return f"**Apache Kafka, {two_digits(1 / row.ratio)} times**"
    return "about equal"
