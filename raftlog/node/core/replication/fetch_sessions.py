"""Incremental fetch sessions: requests and responses contain only the partitions that have changed.

A session holds all partitions of its client, and the offsets that were last sent for each.
A partition that may have changed since then is *stale*. The next response reads only the stale
partitions, at most PARTITIONS_PER_FETCH_MAX of them. Source: KIP-227, KIP-516.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import chain, islice, takewhile
from typing import Any, Final, Protocol

from raftlog.base.errors import (
    FetchSessionIdNotFound,
    FetchSessionTopicIdError,
    InvalidFetchSessionEpoch,
)
from raftlog.base.ids import EPOCH_MAX, Offset, TopicId, TopicName

NO_SESSION: Final = 0
INITIAL_EPOCH: Final = 0  # A full fetch that opens a session.
FINAL_EPOCH: Final = -1  # A full fetch without a session.
# Any new session can evict one that has been unused for this long. See `_evictable`.
EVICTION_MS: Final = 120_000
NOT_SENT: Final[Offset] = -1
# The most partitions that a follower requests, or a leader reads, in one turn of the event loop.
# They take 5 ms on either side.
PARTITIONS_PER_FETCH_MAX: Final = 250
# The partitions of all consumers' sessions together, which take about 50 MiB. The sessions of
# followers without a connection may have as many again.
SESSION_PARTITIONS_MAX: Final = 100_000
# A client can ask for a topic that does not exist. So many characters count as one more partition.
NAME_CHARS_PER_PARTITION: Final = 256

type Key = tuple[TopicName | TopicId, int]


class RequestedPartition(Protocol):
    """One partition of a request."""

    @property
    def topic(self) -> TopicName | TopicId: ...
    @property
    def partition(self) -> int: ...


class SessionPartition[Target: RequestedPartition]:
    """One partition of a session, with the client's last request and the offsets last sent."""

    __slots__ = ("high_watermark", "is_at_end", "key", "log_start_offset", "target", "watched")

    def __init__(
        self,
        key: Key,
        target: Target,
        *,
        high_watermark: Offset = NOT_SENT,
        log_start_offset: Offset = NOT_SENT,
    ) -> None:
        self.key = key
        self.target = target
        self.high_watermark = high_watermark
        self.log_start_offset = log_start_offset
        # The follower had the whole log at its last fetch. Not used for consumers.
        self.is_at_end = False
        self.watched: Any = None  # Belongs to the caller.

    def must_send(
        self, *, is_error: bool, has_data: bool, high_watermark: Offset, log_start_offset: Offset
    ) -> bool:
        """Return True if this result must be in the response, and note it as sent.

        `has_data` is True if the result has records or a diverging epoch.
        """
        sent = (self.high_watermark, self.log_start_offset)
        # After an error, forget the high watermark, so that the next good result is sent.
        self.high_watermark = NOT_SENT if is_error else high_watermark
        self.log_start_offset = log_start_offset
        return is_error or has_data or sent != (high_watermark, log_start_offset)


class FetchSession[Target: RequestedPartition]:
    """One session. Its next request must have `epoch`."""

    __slots__ = (
        "by_topic_id",
        "created_ms",
        "epoch",
        "id",
        "long_names_size",
        "partitions",
        "privileged",
        "size",
        "stale",
        "unsettled",
        "used_ms",
    )

    def __init__(
        self, session_id: int, *, privileged: bool, by_topic_id: bool, now_ms: int
    ) -> None:
        """`privileged` is True for followers."""
        self.id = session_id
        self.privileged = privileged
        self.by_topic_id = by_topic_id
        self.created_ms = self.used_ms = now_ms
        self.epoch = next_epoch(INITIAL_EPOCH)
        self.partitions: dict[Key, SessionPartition[Target]] = {}
        # The partitions to read for the next response, the longest waiting first. Otherwise one
        # partition with much data could fill all responses.
        self.stale: dict[SessionPartition[Target], None] = {}
        # Partitions to read as well if there is room, although nothing has changed: errors, and
        # followers that are not in the ISR yet.
        self.unsettled: dict[SessionPartition[Target], None] = {}
        self.long_names_size = 0  # As how many more partitions the names of topics count.
        self.size = 0  # The number of partitions at the last use, with `long_names_size`.

    def update(
        self, asked: Iterable[Target], forgotten: Iterable[Key]
    ) -> list[SessionPartition[Target]]:
        """Apply the changes of a request, and return the partitions that it has removed."""
        for target in asked:
            key = (target.topic, target.partition)
            found = self.partitions.get(key)
            if found is None:
                found = self.partitions[key] = SessionPartition(key, target)
                self.long_names_size += _name_size(key)
            else:
                found.target = target
                self.unsettled.pop(found, None)
                if self.privileged:
                    # A follower may have ignored the last response.
                    found.high_watermark = NOT_SENT
            self.stale[found] = None
        removed = []
        for key in forgotten:
            gone = self.partitions.pop(key, None)
            if gone is not None:
                self.stale.pop(gone, None)
                self.unsettled.pop(gone, None)
                removed.append(gone)
        return removed

    def take_stale(self) -> list[SessionPartition[Target]]:
        """Return the partitions to read now.

        If other partitions are still stale afterwards, the response must not wait for new records.
        """
        if not self.unsettled and len(self.stale) <= PARTITIONS_PER_FETCH_MAX:  # Nearly always.
            taken = list(self.stale)
            self.stale.clear()
            return taken
        unsettled = (partition for partition in self.unsettled if partition not in self.stale)
        taken = list(islice(chain(self.stale, unsettled), PARTITIONS_PER_FETCH_MAX))
        for partition in taken:
            self.stale.pop(partition, None)
            self.unsettled.pop(partition, None)
        return taken

    def mark_stale(self, partition: SessionPartition[Target], *, has_news: bool = True) -> None:
        """Queue a partition for the next response, behind the others.

        Without `has_news`, it is read only if the response has room for it.
        """
        if self.partitions.get(partition.key) is partition:
            if has_news:
                self.stale.pop(partition, None)
                self.unsettled.pop(partition, None)
                self.stale[partition] = None
            elif partition not in self.stale:
                self.unsettled[partition] = None

    def mark_all_stale(self) -> None:
        self.stale.update(dict.fromkeys(self.partitions.values()))
        self.unsettled.clear()

    def clear(self) -> None:
        """Free the partitions now. A fetch or a reference cycle may keep the session for longer."""
        self.partitions.clear()
        self.stale.clear()
        self.unsettled.clear()


def size_of(keys: Iterable[Key]) -> int:
    """Return as how many partitions a session with these counts."""
    return sum(1 + _name_size(key) for key in keys)


def _name_size(key: Key) -> int:
    topic = key[0]
    return len(topic) // NAME_CHARS_PER_PARTITION if isinstance(topic, str) else 0


def next_epoch(epoch: int) -> int:
    return 1 if epoch >= EPOCH_MAX else epoch + 1


class FetchSessions[Target: RequestedPartition]:
    """All sessions of a broker, at most `slots_max`.

    Those of consumers have at most `partitions_max` partitions together.
    """

    def __init__(
        self,
        slots_max: int,
        *,
        choose_id: Callable[[], int],
        partitions_max: int = SESSION_PARTITIONS_MAX,
    ) -> None:
        """`choose_id` returns a random number from 1 to 2**31 - 1."""
        self._slots_max = slots_max
        self.partitions_max = partitions_max
        self._consumers_size = 0
        self._choose_id = choose_id
        self._sessions: dict[int, FetchSession[Target]] = {}  # The longest unused first.

    def __len__(self) -> int:
        return len(self._sessions)

    def find(self, session_id: int, *, epoch: int, by_topic_id: bool) -> FetchSession[Target]:
        """Return the session of an incremental fetch.

        Raises FetchSessionIdNotFound, InvalidFetchSessionEpoch, FetchSessionTopicIdError.
        """
        session = self._sessions.get(session_id)
        if session is None:
            raise FetchSessionIdNotFound(f"no fetch session {session_id}")
        if session.epoch != epoch:
            raise InvalidFetchSessionEpoch(
                f"fetch session {session_id} is at epoch {session.epoch}, not {epoch}"
            )
        if session.by_topic_id != by_topic_id:
            raise FetchSessionTopicIdError(
                f"fetch session {session_id} has topics by "
                f"{'id' if session.by_topic_id else 'name'}"
            )
        return session

    def used(self, session: FetchSession[Target], *, now_ms: int) -> None:
        """Note that a request of the session was accepted."""
        # Insert it again, to keep the sessions in the order of their last use.
        del self._sessions[session.id]
        self._sessions[session.id] = session
        session.used_ms = now_ms
        size = len(session.partitions) + session.long_names_size
        if size != session.size:
            self._resize(session, size)
        session.epoch = next_epoch(session.epoch)

    def has_room(self, size: int) -> bool:
        """True if the sessions of consumers may get this many more partitions."""
        return self._consumers_size + size <= self.partitions_max

    def unused_consumers(self, *, now_ms: int) -> list[FetchSession[Target]]:
        """Return the consumers' sessions that may be closed to make room, the oldest first."""
        unused = takewhile(
            lambda session: now_ms - session.used_ms > EVICTION_MS, self._sessions.values()
        )
        return [session for session in unused if not session.privileged]

    def _resize(self, session: FetchSession[Target], size: int) -> None:
        if not session.privileged:
            self._consumers_size += size - session.size
            assert self._consumers_size >= size
        session.size = size

    def open(
        self,
        partitions: Sequence[SessionPartition[Target]],
        *,
        privileged: bool,
        by_topic_id: bool,
        now_ms: int,
    ) -> tuple[FetchSession[Target] | None, FetchSession[Target] | None]:
        """Open a session with the partitions of a full fetch.

        Return the new session, and the session that it has evicted, if any. Both are None if all
        slots are taken and no session can be evicted, or if there is no room for a consumer's
        partitions.
        """
        size = size_of(partition.key for partition in partitions)
        if not privileged and not self.has_room(size):
            return None, None
        evicted = None
        if len(self._sessions) >= self._slots_max:
            evicted = self._evictable(privileged=privileged, size=size, now_ms=now_ms)
            if evicted is None:
                return None, None
            self.close(evicted.id)
        session_id = self._choose_id()
        while session_id in self._sessions or session_id == NO_SESSION:
            session_id = self._choose_id()
        session: FetchSession[Target] = FetchSession(
            session_id, privileged=privileged, by_topic_id=by_topic_id, now_ms=now_ms
        )
        session.partitions.update((partition.key, partition) for partition in partitions)
        session.long_names_size = size - len(partitions)
        self._resize(session, len(session.partitions) + session.long_names_size)
        session.mark_all_stale()
        self._sessions[session_id] = session
        assert len(self._sessions) <= self._slots_max
        return session, evicted

    def close(self, session_id: int) -> FetchSession[Target] | None:
        session = self._sessions.pop(session_id, None)
        if session is not None:
            self._resize(session, 0)
        return session

    def _evictable(
        self, *, privileged: bool, size: int, now_ms: int
    ) -> FetchSession[Target] | None:
        """Return the session that a new one may evict, or None.

        The first choice is a session that has been unused for EVICTION_MS. The second is the least
        valuable session, if it is worth less than the new one. A follower's session is worth more
        than a consumer's, and a larger one more than a smaller one. A session younger than
        EVICTION_MS can be evicted only if it is a consumer's and the new one is a follower's.

        This takes 0.1 ms, and happens only if all slots are taken.
        """
        if not self._slots_max:
            return None
        oldest = next(iter(self._sessions.values()))
        if now_ms - oldest.used_ms > EVICTION_MS:
            return oldest
        candidates = [
            session
            for session in self._sessions.values()
            if session.used_ms - session.created_ms > EVICTION_MS
            or (privileged and not session.privileged)
        ]
        least = min(
            candidates,
            key=lambda session: (session.privileged, session.size, session.id),
            default=None,
        )
        if least is not None and (least.privileged, least.size) < (privileged, size):
            return least
        return None
