"""Damaged records in the console: those that brokers report, and those that a page skipped."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

from raftlog.base.grouping import grouped
from raftlog.base.text.display import offsets_text
from raftlog.clients.admin.queries.scrubs import scrub_reports
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.records.batch_fetcher.single_fetch import Skipped

from .cluster import Cluster

FRESH_S: Final = 5.0


async def damaged_counts(cluster: Cluster) -> Mapping[str, int]:
    """Return by topic how many partitions have a replica with damage that is not repaired yet.

    The result is empty if the brokers do not answer at once, or if the user may not ask them.
    """
    return await cluster.known_soon("damage", _count_damaged, fresh_s=FRESH_S) or {}


def _count_damaged(brokers: Brokers) -> dict[str, int]:
    reports = scrub_reports(brokers).values()
    partitions = {(each.topic, each.partition) for report in reports for each in report.damage}
    return Counter(topic for topic, _ in partitions)


def notes_on(skipped: Sequence[Skipped]) -> list[str]:
    """Return one line for each partition of which a page has left out records."""
    ordered = sorted(skipped, key=lambda each: (each.key, each.offsets.start))
    notes = []
    for partition_skips in grouped((each.key, each) for each in ordered).values():
        offsets = ", ".join(
            offsets_text(each.start, each.stop) for each in _joined(partition_skips)
        )
        notes.append(f"Offsets {offsets} are left out. {partition_skips[0].problem}")
    return notes


def _joined(skipped: Sequence[Skipped]) -> list[range]:
    """Join sorted ranges that touch. A page reads in steps, and each step reports its own part."""
    ranges: list[range] = []
    for each in skipped:
        offsets = each.offsets
        if ranges and offsets.start <= ranges[-1].stop:
            before = ranges.pop()
            offsets = range(before.start, max(before.stop, offsets.stop))
        ranges.append(offsets)
    return ranges
