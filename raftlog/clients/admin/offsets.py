"""`Admin`'s methods that look up the offsets of partitions, and delete records before an offset."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, Literal

from raftlog.base.ids import TopicPartition
from raftlog.base.text.display import counted
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.progress import OnProgress, Progress

from .arguments import (
    OnError,
    Partitions,
    choose,
    partition_of,
    past_timestamp,
    successes,
    timestamp_of,
)
from .by_partition import ByPartition
from .connected import Connected
from .queries.offsets import (
    EARLIEST,
    LATEST,
    SPECIAL_TIMES,
    OffsetAt,
    delete_records,
    known_offsets,
    list_offsets,
    offsets_at,
)

# With small requests, progress is steady and one slow replica delays few partitions.
PARTITIONS_PER_REQUEST_MAX: Final = 100

Limit = int | Literal["latest"]  # The offset before which records are deleted.


@dataclass(frozen=True)
class OffsetRange:
    """The first offset of a partition, and the offset after its last readable record.

    The difference is only an upper limit for the number of records: compacted records and
    transaction markers have offsets, too.
    """

    start_offset: int
    end_offset: int


@dataclass(frozen=True)
class FoundOffset:
    """An offset and the timestamp of its record.

    Both are None if all records are older. `earliest` and `latest` have no timestamp.
    """

    offset: int | None
    timestamp_ms: int | None


@dataclass(frozen=True)
class Deletion:
    """What would be deleted. `limits` has the offset before which to delete in each partition.

    `record_count` is an upper limit, see `OffsetRange`. It lacks `uncounted` partitions, whose
    leaders did not answer.
    """

    limits: Mapping[TopicPartition, int]
    record_count: int
    uncounted: int

    def __str__(self) -> str:
        records = (
            f"up to {counted(self.record_count, 'record')}" if self.record_count else "0 records"
        )
        text = f"{records} of {counted(len(self.limits) - self.uncounted, 'partition')}"
        if self.uncounted:
            text += (
                f", and an unknown number of {counted(self.uncounted, 'partition')} whose leader "
                "does not answer"
            )
        return text


class OffsetAdmin(Connected):
    """Looks up offsets and deletes records.

    `partitions` is one of these, or a list of them: a topic, `"orders:0,2-4"`, a pattern such as
    `"log*"`, or `("orders", 0)`.
    """

    def list_partitions(
        self, partitions: Partitions | None = None, *, internal: bool = False
    ) -> list[TopicPartition]:
        """Return the partitions that a `partitions` argument stands for, sorted.

        Args:
            partitions: One of these, or a list of them: a topic, `"orders:0,2-4"`, a pattern such
                as `"log*"`, or `("orders", 0)`. None stands for all partitions.
            internal: Let None and patterns include internal topics.

        Raises:
            NotFound: A topic or partition does not exist, or a pattern matches nothing.
        """
        return choose(self._brokers, partitions, internal=internal)

    def describe_offsets(
        self,
        partitions: Partitions | None = None,
        *,
        internal: bool = False,
        on_error: OnError[TopicPartition] | None = None,
    ) -> ByPartition[OffsetRange]:
        """Return the start offset and the end offset of each partition.

        Args:
            partitions: Topics, patterns or partitions, as for `list_partitions`. The default is
                all.
            internal: Let the default and patterns include internal topics.
            on_error: Called with each partition whose leader does not answer, and its error.
                Without it, the first error is raised after all have been tried.

        Raises:
            NotFound: A topic or partition does not exist, or a pattern matches nothing.
        """
        found = offsets_at(
            self._brokers, choose(self._brokers, partitions, internal=internal), (EARLIEST, LATEST)
        )
        return ByPartition(
            (key, OffsetRange(start.offset, end.offset))
            for key, (start, end) in successes(found, on_error).items()
        )

    def find_offsets(
        self,
        partitions: Partitions | None = None,
        *,
        at: datetime | timedelta | str | int,
        internal: bool = False,
        on_error: OnError[TopicPartition] | None = None,
    ) -> ByPartition[FoundOffset]:
        """Return the first offset at or after a time in each partition.

        Args:
            partitions: Topics, patterns or partitions, as for `list_partitions`. The default is
                all.
            at: A datetime with a time zone, a timedelta for that long ago, milliseconds since 1970,
                a string such as `"-10m"` or `"yesterday"`, or one of `"earliest"`, `"latest"`,
                `"max-timestamp"`, `"earliest-local"`, `"latest-tiered"` and
                `"earliest-pending-upload"`.
            internal: Let the default and patterns include internal topics.
            on_error: As for `describe_offsets`.

        Raises:
            NotFound: A topic or partition does not exist, or a pattern matches nothing.
        """
        time_ms = (
            SPECIAL_TIMES[at]
            if isinstance(at, str) and at in SPECIAL_TIMES
            else timestamp_of(at, "at")
        )
        found = offsets_at(
            self._brokers, choose(self._brokers, partitions, internal=internal), (time_ms,)
        )
        return ByPartition(
            (key, FoundOffset(*(None if number < 0 else number for number in answer)))
            for key, (answer,) in successes(found, on_error).items()
        )

    def delete_records(
        self,
        partitions: Partitions | Mapping[tuple[str, int], Limit] | Mapping[TopicPartition, Limit],
        *,
        before_offset: Limit | None = None,
        before_time: datetime | timedelta | str | int | None = None,
        progress: OnProgress | None = None,
        on_error: OnError[TopicPartition] | None = None,
    ) -> ByPartition[int]:
        """Delete the oldest records of partitions, and return the new start offset of each.

        Give exactly one of `before_offset`, `before_time`, and a mapping as `partitions`.

        Args:
            partitions: Topics, patterns or partitions, as for `list_partitions`. A mapping gives
                each partition its own `before_offset`.
            before_offset: Delete the records before this offset. `"latest"` deletes all records.
            before_time: Delete up to the first record with this timestamp or a later one.
            progress: Called with a `Progress` after each batch of partitions.
            on_error: Called with each partition that fails, and its error. Without it, the first
                error is raised after all have been tried.

        Raises:
            InvalidArgument: Not exactly one limit is given, or `before_time` is a number of
                milliseconds that lies in the future.
            NotFound: A topic or partition does not exist, or a pattern matches nothing.
            Refused: A leader rejects the deletion.
        """
        given = (
            isinstance(partitions, Mapping),
            before_offset is not None,
            before_time is not None,
        )
        if sum(given) != 1:
            raise InvalidArgument(
                "give exactly one of before_offset, "
                "before_time and a mapping of partitions to offsets"
            )
        if partitions is None:
            raise InvalidArgument("name the partitions whose records are to be deleted")

        # Each partition first has its limit here, and after the deletion its new start offset.
        outcomes: dict[TopicPartition, int | ClientError]
        if isinstance(partitions, Mapping):
            outcomes = {partition_of(key): _offset_of(limit) for key, limit in partitions.items()}
        elif before_time is not None:
            time_ms = past_timestamp(before_time, "before_time", instead='before_offset="latest"')
            outcomes = offsets_before(self._brokers, choose(self._brokers, partitions), time_ms)
        else:
            offset = _offset_of(before_offset)
            outcomes = dict.fromkeys(choose(self._brokers, partitions), offset)

        wanted = [
            (key, limit) for key, limit in outcomes.items() if not isinstance(limit, ClientError)
        ]
        for first in range(0, len(wanted), PARTITIONS_PER_REQUEST_MAX):
            some = dict(wanted[first : first + PARTITIONS_PER_REQUEST_MAX])
            outcomes |= delete_records(self._brokers, some)
            if progress is not None:
                done = first + len(some)
                progress(Progress(f"{done:,} of {len(wanted):,} partitions", done, len(wanted)))
        return ByPartition(successes(dict(sorted(outcomes.items())), on_error))


def _offset_of(limit: object) -> int:
    """Return the offset for the request.

    Kafka takes -1 for the end, so a calculation that happens to give -1 would delete all records.
    """
    if limit == "latest":
        return LATEST
    if isinstance(limit, bool) or not isinstance(limit, int) or limit == LATEST:
        raise InvalidArgument(f'{limit!r} is neither an offset nor "latest"')
    return limit


def count_deletion(brokers: Brokers, limits: Mapping[TopicPartition, int]) -> Deletion:
    """Count the records before these offsets.

    LATEST becomes the present end, so that no more are deleted than were counted.
    """
    starts = known_offsets(brokers, list(limits), EARLIEST)
    ends = known_offsets(brokers, list(starts), LATEST)
    fixed = {
        key: ends.get(key, LATEST) if limit == LATEST else limit for key, limit in limits.items()
    }
    record_count = sum(max(0, min(fixed[key], end) - starts[key]) for key, end in ends.items())
    return Deletion(fixed, record_count, uncounted=len(limits) - len(ends))


def offsets_before(
    brokers: Brokers, partitions: Sequence[TopicPartition], time_ms: int
) -> dict[TopicPartition, int | ClientError]:
    """Return the offset of the first record at or after `time_ms` in each partition.

    If all records of a partition are older, return its end offset.
    """
    # Get the ends first, so that records that arrive during the search are kept.
    ends = list_offsets(brokers, dict.fromkeys(partitions, LATEST))
    found = list_offsets(
        brokers, {key: time_ms for key, end in ends.items() if isinstance(end, OffsetAt)}
    )
    chosen = ends | {
        key: at for key, at in found.items() if isinstance(at, ClientError) or at.offset >= 0
    }
    return {key: at.offset if isinstance(at, OffsetAt) else at for key, at in chosen.items()}
