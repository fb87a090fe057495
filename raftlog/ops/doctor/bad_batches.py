"""Reads the batch at which each group stands, and finds those that their producer wrote wrongly."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from raftlog.base.errors import ApiError, MalformedBatch, MessageTooLarge
from raftlog.base.ids import Offset, TopicPartition
from raftlog.base.protocol.batches import BatchHeader, iterate_batches, verify
from raftlog.base.protocol.produced_content import produced_content
from raftlog.base.protocol.record_scan import UNBOUNDED_MS, RecordScan
from raftlog.clients.admin.queries.fetch import FetchLimits, fetch_partitions
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.node.core.log.intake import STORED_CONTENT_BYTES_MAX

from .facts import BadBatch, Reading

SMALL_FETCH: Final = FetchLimits(partition_bytes_max=32 * 1024, response_bytes_max=4 * 1024 * 1024)
# For the batches that a small fetch has cut off.
LARGE_FETCH: Final = FetchLimits(
    partition_bytes_max=1100 * 1024, response_bytes_max=8 * 1024 * 1024
)
# The search ends at these limits, so that a cluster with many lagging groups is examined quickly.
FETCHED_BYTES_MAX: Final = 64 * 1024 * 1024
FETCHES_MAX: Final = 100

type _Place = tuple[TopicPartition, Offset]


def bad_batches_of(brokers: Brokers, readings: Sequence[Reading]) -> dict[_Place, BadBatch]:
    """Return the bad batches, by the committed offsets that stand at them.

    Partitions that the user may not read are left out.
    """
    lagging = [one for one in readings if one.lag > 0 and one.loss is None]
    # The groups that are most likely to be stuck come first.
    lagging.sort(key=lambda one: (not one.is_late, one.has_members, -one.lag))
    # For each committed offset, where the next fetch begins.
    waiting = {(one.partition, one.committed): one.committed for one in lagging}
    ends = {one.partition: one.end for one in lagging}
    found: dict[_Place, BadBatch] = {}
    fetched_bytes = 0
    limits = SMALL_FETCH
    for _ in range(FETCHES_MAX):
        if not waiting or fetched_bytes >= FETCHED_BYTES_MAX:
            break
        asked: dict[TopicPartition, _Place] = {}
        for place in waiting:
            asked.setdefault(place[0], place)
        offsets = {key: waiting[place] for key, place in asked.items()}
        try:
            answers = fetch_partitions(brokers, offsets, limits, retry_s=0)
        except ClientError:
            break
        data = {
            key: answer.data
            for key, answer in answers.items()
            if not isinstance(answer, ClientError) and not answer.is_at_end
        }
        fetched_bytes += sum(map(len, data.values()))
        if not any(data.values()):
            data = {}  # No response was full, so another fetch would get nothing either.
        for key, place in asked.items():
            offset = _examine(data[key], offsets[key], place, found) if key in data else None
            if offset is None or offset >= ends[key]:
                del waiting[place]
            else:
                waiting[place] = offset
        has_cut_batch = any(waiting.get(place) == offsets[key] for key, place in asked.items())
        limits = LARGE_FETCH if has_cut_batch else SMALL_FETCH
    return found


def _examine(
    data: bytes, offset: Offset, place: _Place, found: dict[_Place, BadBatch]
) -> Offset | None:
    """Add the first bad batch in `data` to `found`, with those that follow it directly.

    A consumer that fails at a batch may not have committed the records before it. So the search
    covers all of `data`. Return where to continue, or None if it ends with a readable batch.
    """
    is_readable = False
    with suppress(ApiError):  # Damage is found by a scrub, and repaired from another replica.
        for header, batch in _verified(data):
            if header.end_offset <= offset:
                continue
            offset = header.end_offset
            if header.is_control or not header.record_count:
                continue
            problem = _problem_of(header, batch)
            if problem is None and place in found:
                return None
            if problem is not None:
                first = found.get(place, BadBatch(header.base_offset, offset, problem, is_readable))
                found[place] = first._replace(end_offset=offset)
            is_readable = problem is None
        return None if is_readable else offset
    return None


def _verified(data: bytes) -> Iterator[tuple[BatchHeader, bytes]]:
    for _, batch in iterate_batches(data):
        yield verify(batch), bytes(batch)


def _problem_of(header: BatchHeader, batch: bytes) -> str | None:
    """Return why consumers may fail at the records of a stored batch, or None."""
    try:
        content = produced_content(header, batch, size_bytes_max=STORED_CONTENT_BYTES_MAX)
        # Compaction leaves gaps in the offsets. Kafka stores uncompressed records with any offsets.
        is_dense = header.record_count > header.last_offset_delta
        scan = RecordScan(
            header,
            content.records,
            checks_offsets=is_dense and header.compression != 0,
            needs_keys=False,
            oldest_ms=-UNBOUNDED_MS,
            newest_ms=UNBOUNDED_MS,
        )
        while scan.step():
            pass
    except MalformedBatch as error:
        return str(error)
    except MessageTooLarge:
        pass
    return None
