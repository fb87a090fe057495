"""Requests that look up offsets, and that delete the records before an offset."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import TopicPartition
from raftlog.base.state_topics import state_of
from raftlog.clients.connection.brokers import RETRIABLE_CODES, Brokers, Leaders, is_retriable
from raftlog.clients.connection.errors import ClientError, LeaderUnavailable, Refused
from raftlog.clients.connection.lookups import EARLIEST as EARLIEST
from raftlog.clients.connection.lookups import LATEST as LATEST
from raftlog.clients.connection.wire import error_of

from .partitions import grouped, partitions_in, topics_with

MAX_TIMESTAMP: Final = -3
EARLIEST_LOCAL: Final = -4
LATEST_TIERED: Final = -5
EARLIEST_PENDING_UPLOAD: Final = -6
SPECIAL_TIMES: Final[Mapping[str, int]] = {
    "earliest": EARLIEST,
    "latest": LATEST,
    "max-timestamp": MAX_TIMESTAMP,
    "earliest-local": EARLIEST_LOCAL,
    "latest-tiered": LATEST_TIERED,
    "earliest-pending-upload": EARLIEST_PENDING_UPLOAD,
}
OFFSET_MAX: Final = 2**63 - 1
VERSION_MIN: Final[Mapping[int, int]] = {
    MAX_TIMESTAMP: 7,
    EARLIEST_LOCAL: 8,
    LATEST_TIERED: 9,
    EARLIEST_PENDING_UPLOAD: 11,
}
# Longer than an election. Offsets that are still unknown are shown as unknown.
VIEW_RETRY_S: Final = 1.0
CONSUMER: Final = -1  # The replica id of a client that is not a broker.
# When Kafka searches the archive for several partitions, it may report a timeout at once for a
# search that has just succeeded. A real timeout takes most of the time for retries.
LOOKUP_RETRIED_CODES: Final = RETRIABLE_CODES | {Code.REQUEST_TIMED_OUT}


class OffsetAt(NamedTuple):
    """An offset and the timestamp of its record. Each is -1 if there is none."""

    offset: int
    timestamp_ms: int


class OffsetChoice(NamedTuple):
    """Which offset to use in each partition.

    Exactly one field is set. `shift_by` is relative to the committed offset. Without one, the
    choice is the end.
    """

    to_offset: int | None = None
    shift_by: int | None = None
    time_ms: int | None = None

    def offset_in(self, committed: int | None, *, start: int, end: int, at_time: int = -1) -> int:
        """The offset in a partition, limited to its start and end.

        `at_time` is the offset at `time_ms`, -1 if all records are older.
        """
        if self.shift_by is not None:
            wanted = end if committed is None else committed + self.shift_by
        elif self.to_offset is not None:
            wanted = self.to_offset
        else:
            wanted = at_time if at_time >= 0 else end
        return min(max(wanted, start), end)


class Edges(NamedTuple):
    """The offsets that limit what a reader gets from a partition."""

    start: int
    end: int
    stable_end: int  # The first offset of the oldest open transaction, or else the end.
    at_time: int = -1  # As for `OffsetChoice.offset_in`.


class _Query(NamedTuple):
    times: Mapping[TopicPartition, int]
    is_committed: bool = False


def list_offsets(
    brokers: Brokers,
    times: Mapping[TopicPartition, int],
    *,
    leaders: Leaders | None = None,
    retry_s: float | None = None,
    is_committed: bool = False,
) -> dict[TopicPartition, OffsetAt | ClientError]:
    """Return the first offset at or after a time in each partition.

    A time is in milliseconds, or one of SPECIAL_TIMES. If `is_committed`, a partition ends before
    its first open transaction. For `leaders` and `retry_s`, see `Brokers.ask_leaders`.
    """
    found = _list_several(brokers, [_Query(times, is_committed)], leaders=leaders, retry_s=retry_s)
    return {key: at if isinstance(at, ClientError) else at[0] for key, at in found.items()}


def _list_several(
    brokers: Brokers,
    queries: Sequence[_Query],
    *,
    leaders: Leaders | None,
    retry_s: float | None,
) -> dict[TopicPartition, list[OffsetAt] | ClientError]:
    """Do `list_offsets` for several queries about the same partitions, in one round trip."""
    all_times = {time_ms for query in queries for time_ms in query.times.values()}
    version_min = max((VERSION_MIN.get(time_ms, 1) for time_ms in all_times), default=1)

    def request_for(partitions: Sequence[TopicPartition], query: _Query) -> dict[str, object]:
        topics = topics_with(
            partitions, lambda key: {"current_leader_epoch": -1, "timestamp": query.times[key]}
        )
        return {
            "replica_id": CONSUMER,
            "isolation_level": int(query.is_committed),
            "topics": topics,
            "timeout": brokers.timeout_ms,
        }

    def ask(
        node_id: int, partitions: Sequence[TopicPartition]
    ) -> dict[TopicPartition, list[OffsetAt] | ClientError]:
        requests = [request_for(partitions, query) for query in queries]
        answers = brokers.pipeline(
            ApiKey.LIST_OFFSETS, requests, node_id=node_id, version_min=version_min
        )
        found: dict[TopicPartition, list[OffsetAt] | ClientError] = {}
        by_partition = grouped(pair for each in answers for pair in partitions_in(each.topics))
        for key, items in by_partition.items():
            code = next((item.error_code for item in items if item.error_code), 0)
            offsets = [OffsetAt(item.offset, item.timestamp) for item in items]
            found[key] = _error_of_leader(code) or offsets
        return found

    return brokers.ask_leaders(
        queries[0].times, ask, leaders=leaders, retry_s=retry_s, retried_codes=LOOKUP_RETRIED_CODES
    )


class EpochEnd(NamedTuple):
    """A log's latest leader epoch up to the requested one, and that epoch's end offset.

    Both are -1 if the requested epoch is too new.
    """

    epoch: int
    offset: int


def epoch_ends(
    brokers: Brokers, epochs: Mapping[TopicPartition, int]
) -> dict[TopicPartition, EpochEnd | ClientError]:
    """Ask the leaders where these leader epochs end (KIP-320)."""

    def ask(
        node_id: int, partitions: Sequence[TopicPartition]
    ) -> dict[TopicPartition, EpochEnd | ClientError]:
        def fields_of(key: TopicPartition) -> dict[str, int]:
            return {
                "partition": key.partition,
                "current_leader_epoch": -1,
                "leader_epoch": epochs[key],
            }

        topics = [
            {
                "topic": name,
                "partitions": [fields_of(TopicPartition(name, number)) for number in numbers],
            }
            for name, numbers in grouped(partitions).items()
        ]
        answer = brokers.ask(
            ApiKey.OFFSET_FOR_LEADER_EPOCH,
            {"replica_id": CONSUMER, "topics": topics},
            node_id=node_id,
        )
        return {
            TopicPartition(topic.topic, item.partition): _error_of_leader(item.error_code)
            or EpochEnd(item.leader_epoch, item.end_offset)
            for topic in answer.topics
            for item in topic.partitions
        }

    return brokers.ask_leaders(epochs, ask)


def delete_records(
    brokers: Brokers, offsets: Mapping[TopicPartition, int]
) -> dict[TopicPartition, int | ClientError]:
    """Delete the records before each offset, or all for LATEST.

    Returns the new start of each partition, or its error.
    """

    def ask(
        node_id: int, partitions: Sequence[TopicPartition]
    ) -> dict[TopicPartition, int | ClientError]:
        topics = topics_with(partitions, lambda key: {"offset": offsets[key]})
        answer = brokers.ask(
            ApiKey.DELETE_RECORDS,
            {"topics": topics, "timeout": brokers.timeout_ms},
            node_id=node_id,
        )
        return {
            key: _error_of_deletion(key.topic, item.error_code) or item.low_watermark
            for key, item in partitions_in(answer.topics)
        }

    return brokers.ask_leaders(offsets, ask)


def _error_of_deletion(topic: str, code: int) -> Refused | None:
    """Return the error of a DeleteRecords answer, which has no message of its own."""
    state = state_of(topic)
    if state is not None and code in (Code.POLICY_VIOLATION, Code.INVALID_TOPIC_EXCEPTION):
        return Refused(code, f"{topic} holds {state.holds}, so its records can't be deleted")
    if code == Code.POLICY_VIOLATION:
        return Refused(
            code,
            f"{topic} is compacted, so only compaction deletes its records; "
            "add `delete` to its cleanup.policy first",
        )
    return _error_of_leader(code)


def _error_of_leader(code: int) -> Refused | None:
    """Return the error in a leader's answer.

    A leader may not know a new partition yet, so that error is turned into a retriable one.
    """
    return error_of(
        Code.NOT_LEADER_OR_FOLLOWER if code == Code.UNKNOWN_TOPIC_OR_PARTITION else code
    )


def offsets_at(
    brokers: Brokers,
    partitions: Sequence[TopicPartition],
    times: Sequence[int],
    *,
    leaders: Leaders | None = None,
    retry_s: float | None = None,
    is_committed: bool = False,
) -> dict[TopicPartition, list[OffsetAt] | ClientError]:
    """Return each partition's offsets at several times, or its error. See `list_offsets`."""
    queries = [_Query(dict.fromkeys(partitions, time_ms), is_committed) for time_ms in times]
    found = _list_several(brokers, queries, leaders=leaders, retry_s=retry_s)
    return {key: found[key] for key in partitions}


def edges_of(
    brokers: Brokers,
    partitions: Sequence[TopicPartition],
    *,
    time_ms: int | None = None,
    retry_s: float | None = None,
) -> dict[TopicPartition, Edges | ClientError]:
    """Return the edges of each partition, or its error, in one round trip."""
    latest = dict.fromkeys(partitions, LATEST)
    queries = [
        _Query(dict.fromkeys(partitions, EARLIEST)),
        _Query(latest),
        _Query(latest, is_committed=True),
    ]
    if time_ms is not None:
        queries.append(_Query(dict.fromkeys(partitions, time_ms)))
    found = _list_several(brokers, queries, leaders=None, retry_s=retry_s)
    return {
        key: each
        if isinstance(each := found[key], ClientError)
        else Edges(*(at.offset for at in each))
        for key in partitions
    }


def bounds_of(
    brokers: Brokers,
    partitions: Sequence[TopicPartition],
    *,
    is_committed: bool,
    leaders: Leaders | None = None,
) -> dict[TopicPartition, tuple[int, int]]:
    """Return the first offset and the end of each partition, see `list_offsets`.

    Raises ClientError.
    """
    found = offsets_at(
        brokers, partitions, (EARLIEST, LATEST), leaders=leaders, is_committed=is_committed
    )
    return {key: (start.offset, end.offset) for key, (start, end) in require(found).items()}


def known_bounds(
    brokers: Brokers, partitions: Sequence[TopicPartition], *, leaders: Leaders | None = None
) -> tuple[dict[TopicPartition, int], dict[TopicPartition, int]]:
    """Return the first offsets and the ends of partitions. See `known_offsets`."""
    found = offsets_at(
        brokers, partitions, (EARLIEST, LATEST), leaders=leaders, retry_s=VIEW_RETRY_S
    )
    known = {key: each for key, each in found.items() if not isinstance(each, ClientError)}
    starts = {key: start.offset for key, (start, _) in known.items()}
    ends = {key: end.offset for key, (_, end) in known.items()}
    return starts, ends


def required_offsets(
    brokers: Brokers,
    partitions: Sequence[TopicPartition],
    time_ms: int,
    leaders: Leaders,
    *,
    is_committed: bool,
) -> dict[TopicPartition, int]:
    """Return the offsets of partitions at one time, like `list_offsets`. Raises ClientError."""
    times = dict.fromkeys(partitions, time_ms)
    found = list_offsets(brokers, times, leaders=leaders, is_committed=is_committed)
    return require(
        {key: at.offset if isinstance(at, OffsetAt) else at for key, at in found.items()}
    )


def known_offsets(
    brokers: Brokers,
    partitions: Sequence[TopicPartition],
    time_ms: int,
    *,
    leaders: Leaders | None = None,
    is_committed: bool = False,
) -> dict[TopicPartition, int]:
    """Return the offsets of partitions at one time, like `list_offsets`, but without errors.

    Partitions that have no leader or were just deleted are left out.
    """
    found = list_offsets(
        brokers,
        dict.fromkeys(partitions, time_ms),
        leaders=leaders,
        retry_s=VIEW_RETRY_S,
        is_committed=is_committed,
    )
    return {partition: at.offset for partition, at in found.items() if isinstance(at, OffsetAt)}


def local_starts(
    brokers: Brokers, partitions: Sequence[TopicPartition]
) -> dict[TopicPartition, int]:
    """Return the first offsets on the leaders' disks, see `known_offsets`.

    The size of a replica counts only the records from there on.
    """
    try:
        return known_offsets(brokers, partitions, EARLIEST_LOCAL)
    except ClientError:  # Before Kafka 3.5, all records are local.
        return known_offsets(brokers, partitions, EARLIEST)


def choose_offsets(
    brokers: Brokers,
    partitions: Sequence[TopicPartition],
    choice: OffsetChoice,
    *,
    committed: Mapping[TopicPartition, int],
) -> dict[TopicPartition, int | ClientError]:
    """Return the chosen offset in each partition, or the error if its leader did not answer."""
    chosen: dict[TopicPartition, int | ClientError] = {}
    times = (EARLIEST, LATEST) if choice.time_ms is None else (EARLIEST, LATEST, choice.time_ms)
    for key, answers in offsets_at(brokers, partitions, times).items():
        if isinstance(answers, ClientError):
            chosen[key] = answers
        else:
            start, end, *at_time = (answer.offset for answer in answers)
            chosen[key] = choice.offset_in(
                committed.get(key), start=start, end=end, at_time=at_time[0] if at_time else -1
            )
    return chosen


def require[T](offsets: Mapping[TopicPartition, T | ClientError]) -> dict[TopicPartition, T]:
    """Return the offsets. Raises ClientError if one of them is an error."""
    for key, offset in offsets.items():
        if isinstance(offset, ClientError):
            kind = LeaderUnavailable if is_retriable(offset) else ClientError
            raise kind(f"{key}: {offset}")
    return {key: offset for key, offset in offsets.items() if not isinstance(offset, ClientError)}
