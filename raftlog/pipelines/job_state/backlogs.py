"""Asks a cluster what waits after a position. All functions raise ClientError.

Without READ on a topic, only the offsets are known.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from raftlog.base.errors import RaftlogError
from raftlog.base.ids import Offset, TopicPartition
from raftlog.base.protocol.batches import BatchHeader, iterate_batches
from raftlog.clients.admin.queries.fetch import FetchLimits, fetch_partitions
from raftlog.clients.admin.queries.offsets import LATEST, known_offsets
from raftlog.clients.connection.brokers import Brokers, Leaders
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.batch_fetcher.unpacking import Batches

from .positions import Backlog

LIMITS: Final = FetchLimits(32 * 1024, 4 * 1024 * 1024, wait_ms=200)


def backlogs_of(
    brokers: Brokers, unread: Mapping[TopicPartition, range], leaders: Leaders
) -> dict[TopicPartition, Backlog]:
    """Return what waits in each partition. Each range ends at the high watermark."""
    backlogs = {key: Backlog(len(offsets)) for key, offsets in unread.items()}
    lagging = [key for key, offsets in unread.items() if offsets]
    if not lagging:
        return backlogs
    stable_ends = known_offsets(brokers, lagging, LATEST, leaders=leaders, is_committed=True)
    readable = {key: range(unread[key].start, end) for key, end in stable_ends.items()}
    times_ms, empty = _first_times_ms(brokers, readable, leaders)
    for key, time_ms in times_ms.items():
        backlogs[key] = Backlog(len(unread[key]), time_ms)
    backlogs |= dict.fromkeys(empty, Backlog())

    held = {key: stable_ends[key] for key in empty if stable_ends[key] < unread[key].stop}
    firsts = _headers(brokers, held, leaders)
    lasts = _headers(brokers, {key: unread[key].stop - 1 for key in held}, leaders)
    for key, offset in held.items():
        headers = firsts[key] + lasts[key]
        backlogs[key] = Backlog(
            len(unread[key]),
            first_ms=headers[0].max_timestamp_ms if headers else None,
            held_at=offset,
            holds_others=any(each.is_control or not each.is_transactional for each in headers),
        )
    return backlogs


def _first_times_ms(
    brokers: Brokers, readable: Mapping[TopicPartition, range], leaders: Leaders
) -> tuple[dict[TopicPartition, int | None], set[TopicPartition]]:
    """Return the timestamps of the first committed records, and the partitions that have none."""
    times_ms = {}
    empty = {key for key, each in readable.items() if not each}
    wanted = {key: each.start for key, each in readable.items() if each}
    asked: dict[TopicPartition, int] = {}
    while wanted and wanted != asked:
        asked, wanted = wanted, {}
        answers = fetch_partitions(
            brokers, asked, LIMITS, retry_s=0, leaders=leaders, is_committed=True
        )
        for key, fetched in answers.items():
            if isinstance(fetched, ClientError):
                continue
            batches = Batches(key, fetched.data, asked[key], aborted=fetched.aborted)
            with suppress(ClientError):  # A damaged batch has no time.
                if record := next(iter(batches.checked()), None):
                    times_ms[key] = record.timestamp_ms
                elif batches.offset < readable[key].stop:
                    wanted[key] = batches.offset
                else:
                    empty.add(key)
    return times_ms, empty


def _headers(
    brokers: Brokers, offsets: Mapping[TopicPartition, Offset], leaders: Leaders
) -> dict[TopicPartition, list[BatchHeader]]:
    """Return the headers of a few batches from each offset on, also of uncommitted ones."""
    headers: dict[TopicPartition, list[BatchHeader]] = {key: [] for key in offsets}
    if not offsets:
        return headers
    answers = fetch_partitions(brokers, offsets, LIMITS, retry_s=0, leaders=leaders)
    for key, fetched in answers.items():
        if not isinstance(fetched, ClientError):
            with suppress(RaftlogError):
                headers[key] += (header for header, _ in iterate_batches(fetched.data))
    return headers
