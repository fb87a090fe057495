"""A reader's incremental fetch session with one broker (KIP-227).

Within a session, requests and responses name only the partitions that have changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import groupby
from typing import Any, Final, NamedTuple

from raftlog.base.ids import EPOCH_MAX, NO_LEADER_EPOCH, NO_UUID, TopicId, TopicPartition
from raftlog.base.protocol.batches import BatchHeader

from .batch_order import offset_to_confirm
from .leaders import Leader
from .single_fetch import PARTITION_BYTES_MAX

NO_SESSION: Final = 0


class Position(NamedTuple):
    """Where a reader is in a partition."""

    offset: int  # EARLIEST or LATEST until the leader has told the offset.
    # The leader epoch of the last batch. A new leader uses it to detect a truncation.
    epoch: int = NO_LEADER_EPOCH
    topic_id: TopicId = NO_UUID  # The id of the topic that the offset belongs to, if it is known.
    is_new: bool = True  # The leader has not answered for this position yet.
    # True if the epoch is from a group's commit. Some clients commit wrong ones.
    is_committed: bool = False
    # True if the epoch is the leader's, as from ListOffsets. The log may have no records of it.
    is_listed: bool = False
    # A suspected truncation that is not reported yet: its offset, or EARLIEST if that is unknown.
    cut_offset: int | None = None
    is_batch_end: bool = False  # True if a batch that was fetched ends at the offset.
    # The next batch, after a gap. It is fetched again, see batch_order.py.
    unconfirmed: BatchHeader | None = None
    # A batch that the leader did not confirm. Compaction may have changed it meanwhile.
    refuted: BatchHeader | None = None

    @property
    def fetch_offset(self) -> int:
        return self.offset if self.unconfirmed is None else offset_to_confirm(self.unconfirmed)


type Wanted = Mapping[TopicPartition, tuple[Leader, Position]]


class FetchSession:
    """The session with one broker. If the broker grants none, each request names all partitions."""

    def __init__(self, partition_bytes_max: int = PARTITION_BYTES_MAX) -> None:
        self._partition_bytes_max = partition_bytes_max
        self._id = NO_SESSION
        self._epoch = 0
        self._sent: Wanted = {}
        self._must_restart = False

    def fields(self, wanted: Wanted) -> dict[str, Any]:
        """Return the session's fields of the next Fetch.

        If nothing has changed, pass the same object as before. That skips the comparison.
        """
        sent = self._sent
        self._sent = wanted
        changed = (
            [] if wanted is sent else [key for key, now in wanted.items() if sent.get(key) != now]
        )
        if self._must_restart or any(
            _needs_new_session(sent[key], wanted[key]) for key in changed if key in sent
        ):
            self._epoch = 0
            self._must_restart = False
        if not self._epoch:
            changed = list(wanted)
            sent = wanted
        forgotten = [] if wanted is sent else [key for key in sent if key not in wanted]
        return {
            "session_id": self._id,
            "session_epoch": self._epoch,
            "topics": [
                topic | {"partitions": [self._partition(key, *wanted[key]) for key in keys]}
                for topic, keys in _by_topic(changed, wanted)
            ],
            "forgotten_topics_data": [
                topic | {"partitions": [key.partition for key in keys]}
                for topic, keys in _by_topic(forgotten, sent)
            ],
        }

    def _partition(self, key: TopicPartition, leader: Leader, position: Position) -> dict[str, int]:
        # Send no epoch while a batch is confirmed: the epoch may end in the gap before that batch,
        # and the broker would report a truncation.
        last_epoch = position.epoch if position.unconfirmed is None else NO_LEADER_EPOCH
        return {
            "partition": key.partition,
            "current_leader_epoch": leader.epoch,
            "fetch_offset": position.fetch_offset,
            "last_fetched_epoch": last_epoch,
            "partition_max_bytes": self._partition_bytes_max,
        }

    def answered(self, session_id: int) -> None:
        self._id = session_id
        self._epoch = 0 if session_id == NO_SESSION else self._epoch % EPOCH_MAX + 1

    def restart(self) -> None:
        """Let the next request name all partitions. The broker then replaces the session."""
        self._must_restart = True


def _needs_new_session(sent: tuple[Leader, Position], wanted: tuple[Leader, Position]) -> bool:
    """True after a seek, or if the leader has changed.

    In the old session, the broker would not report the end of the partition again.
    """
    sent_leader, _ = sent
    leader, position = wanted
    return position.is_new or leader != sent_leader


def _by_topic(
    keys: Iterable[TopicPartition], wanted: Wanted
) -> list[tuple[dict[str, Any], list[TopicPartition]]]:
    """Group consecutive partitions by topic.

    The order is kept, because without a session it decides which partitions get records first.
    """

    def topic_of(key: TopicPartition) -> tuple[str, TopicId]:
        leader, _ = wanted[key]
        return key.topic, leader.topic_id

    runs = groupby(keys, topic_of)
    return [({"topic": name, "topic_id": topic_id}, list(some)) for (name, topic_id), some in runs]
