"""Reads a few records between known offsets. It unpacks one batch at a time."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterator, Mapping
from typing import Final, NamedTuple

from raftlog.base.codes import Code
from raftlog.base.errors import MessageTooLarge, RaftlogError
from raftlog.base.ids import TopicPartition
from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.queries.fetch import FetchedPartition, FetchLimits, fetch_partitions
from raftlog.clients.admin.queries.offsets import bounds_of
from raftlog.clients.connection.brokers import Brokers, Leaders, is_retriable
from raftlog.clients.connection.errors import ClientError, Refused, Unreachable
from raftlog.clients.connection.session import RETRY_PAUSE_S
from raftlog.clients.connection.wire import error_of
from raftlog.clients.records.text.record_types import Consumed

from .unpacking import Batches, DamagedBatch, unreadable

PARTITION_BYTES_MAX: Final = 1024 * 1024
ANSWER_BYTES_MAX: Final = 8 * 1024 * 1024
UNPACKED_BYTES_MAX: Final = 48 * 1024 * 1024  # Per compressed batch.
SILENCE_S_MAX: Final = 5.0


class Skipped(NamedTuple):
    """Offsets that were left out because of damage. `problem` describes the first of them."""

    key: TopicPartition
    offsets: range
    problem: str


def fetch(
    brokers: Brokers,
    offsets: Mapping[TopicPartition, int],
    *,
    size_bytes: int,
    retry_s: float,
    leaders: Leaders | None = None,
    is_committed: bool = False,
) -> dict[TopicPartition, Batches | ClientError]:
    """Return some batches of each partition from an offset on.

    A partition gets none if the answer of its broker is full. Raises ClientError.
    """
    limits = FetchLimits(partition_bytes_max=size_bytes, response_bytes_max=ANSWER_BYTES_MAX)
    found = fetch_partitions(
        brokers, offsets, limits, retry_s=retry_s, leaders=leaders, is_committed=is_committed
    )
    return {key: _batches_of(key, offsets[key], fetched) for key, fetched in found.items()}


def _batches_of(
    key: TopicPartition, offset: int, fetched: FetchedPartition | ClientError
) -> Batches | ClientError:
    """Wrap a fetched partition. An offset at its end is reported as out of range."""
    if isinstance(fetched, ClientError):
        return fetched
    problem = error_of(Code.OFFSET_OUT_OF_RANGE) if fetched.is_at_end else None
    return problem or Batches(
        key, fetched.data, offset, aborted=fetched.aborted, broker=f"broker {fetched.leader}"
    )


def read_windows(
    brokers: Brokers,
    windows: Mapping[TopicPartition, tuple[int, int]],
    *,
    is_committed: bool = False,
    on_skipped: Callable[[Skipped], object] | None = None,
) -> Iterator[Consumed]:
    """Yield the records between these offsets, in the order of each partition.

    Raises ClientError. Damage raises DamagedBatch, or is skipped and passed to `on_skipped`.
    """
    offsets = {key: start for key, (start, _) in windows.items()}
    leaders = brokers.leaders({key.topic for key in windows})
    answered_s = monotonic_s()
    while offsets:
        before = dict(offsets)
        fetched = fetch(
            brokers,
            before,
            size_bytes=PARTITION_BYTES_MAX,
            retry_s=SILENCE_S_MAX,
            leaders=leaders,
            is_committed=is_committed,
        )
        for key, data in fetched.items():
            _, end = windows[key]
            try:
                if isinstance(data, ClientError):
                    _raise_unless_out_of_range(key, offsets[key], data)
                    # A new leader's fetch may report an earlier end for a moment, but its
                    # ListOffsets does not. So only that can say that there are no more records.
                    start, stop = bounds_of(brokers, [key], is_committed=is_committed)[key]
                    offsets[key] = max(start, offsets[key]) if offsets[key] < stop else end
                else:
                    offsets[key] = yield from _records_in(data, end)
            except DamagedBatch as error:
                if on_skipped is None:
                    raise
                damaged = data.offset if isinstance(data, Batches) else offsets[key]
                offsets[key] = _next_readable(brokers, key, range(damaged + 1, end), leaders)
                on_skipped(Skipped(key, range(damaged, offsets[key]), str(error)))
            if offsets[key] >= end:
                del offsets[key]
        if offsets != before:
            answered_s = monotonic_s()
        elif monotonic_s() - answered_s > SILENCE_S_MAX:
            raise Unreachable(
                f"no records from the leader of {next(iter(offsets))} for {SILENCE_S_MAX:.0f} s"
            )
        else:  # A quota or a new leader holds them back.
            time.sleep(RETRY_PAUSE_S)


def _next_readable(brokers: Brokers, key: TopicPartition, offsets: range, leaders: Leaders) -> int:
    """Return an offset at which damage ends, or the end of `offsets`. Raises ClientError.

    A damaged header does not say where its batch ends, so this is a binary search. It may also pass
    intact records between two damaged batches.
    """

    def is_readable(offset: int) -> bool:
        found = fetch(brokers, {key: offset}, size_bytes=1, retry_s=SILENCE_S_MAX, leaders=leaders)
        data = found[key]
        try:
            if isinstance(data, ClientError):
                _raise_unless_out_of_range(key, offset, data)
            else:
                list(_records_in(data, offset + 1))
        except DamagedBatch:
            return False
        return True

    return offsets.start + bisect_left(offsets, True, key=is_readable)


def _raise_unless_out_of_range(key: TopicPartition, offset: int, problem: ClientError) -> None:
    """Raise the error of a partition, unless it only says that the offset is out of range.

    That happens if the partition has no more records, or if its oldest ones were just deleted.
    """
    if isinstance(problem, Refused) and problem.code == Code.CORRUPT_MESSAGE:
        raise DamagedBatch(f"{key}: the leader can't read offset {offset} (see `raftlog doctor`)")
    if is_retriable(problem):
        raise Unreachable(
            f"no answer from the leader of {key} for {SILENCE_S_MAX:.0f} s: {problem}"
        )
    if not isinstance(problem, Refused):
        raise problem
    if problem.code != Code.OFFSET_OUT_OF_RANGE:
        raise Refused(problem.code, f"{key.topic}: {problem}")


def _records_in(batches: Batches, end: int) -> Generator[Consumed, None, int]:
    """Yield the records before an offset, and return the offset from which to continue.

    Raises ClientError.
    """
    key = batches.key
    try:
        for record in batches.until(end, size_bytes_max=UNPACKED_BYTES_MAX):
            yield record._replace(timestamp_ms=None) if record.timestamp_ms == -1 else record
    except MessageTooLarge:
        start = batches.offset
        command = shell_command(
            "raftlog",
            "consume",
            "--partition",
            str(key.partition),
            "--offset",
            str(start),
            "--count",
            "1",
            names=[key.topic],
        )
        reason = (
            f"the batch at offset {start} has more than {UNPACKED_BYTES_MAX >> 20} MiB when it is "
            "unpacked, which is too much for the console"
        )
        raise ClientError(f"{key}: {reason}; read it with: {command}") from None
    except RaftlogError as error:
        raise unreadable(key, batches.offset, error, batches.broker) from None
    return batches.offset
