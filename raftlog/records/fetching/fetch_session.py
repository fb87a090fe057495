"""A reader's fetch session with one broker: requests and answers name only the partitions that have
changed (KIP-227).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import groupby
from typing import Any, Final, NamedTuple, TypeAlias

from raftlog.ids import EPOCH_MAX, NO_LEADER_EPOCH, NO_UUID, TopicId, TopicPartition
from raftlog.protocol.batches import BatchHeader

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
    is_listed: bool = False  # True if the epoch is from ListOffsets. It may have no records.
    # Where the log may have been cut off, until that is reported. EARLIEST if the place is unknown.
    cut_offset: int | None = None
    is_batch_end: bool = False  # True if a batch that was fetched ends at the offset.
    # The next batch, after a gap. It is fetched again, see batch_order.py.
    unconfirmed: BatchHeader | None = None
    # A batch that the leader did not confirm. Compaction may have changed it meanwhile.
    refuted: BatchHeader | None = None

    @property
    def fetch_offset(self) -> int:
        return self.offset if self.unconfirmed is None else offset_to_confirm(self.unconfirmed)


Wanted: TypeAlias = Mapping[TopicPartition, tuple[Leader, Position]]


class FetchSession:
    """If the broker grants no session, each request names all partitions."""

    def __init__(self) -> None:
        self._id = NO_SESSION
        self._epoch = 0
        self._sent: Wanted = {}
        self._must_restart = False

    def fields(self, wanted: Wanted) -> dict[str, Any]:
        """Return the session's fields of the next Fetch.

        Pass the same object again if nothing has changed: that takes no time.
        """
        sent = self._sent
        self._sent = wanted
        changed = (
            [] if wanted is sent else [key for key, now in wanted.items() if sent.get(key) != now]
        )
        # After a jump, or with a new leader epoch, the broker would not tell the end of the
        # partition again.
        if self._must_restart or any(
            key in sent and (wanted[key][1].is_new or wanted[key][0] != sent[key][0])
            for key in changed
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
                topic | {"partitions": [_partition(key, *wanted[key]) for key in keys]}
                for topic, keys in _by_topic(changed, wanted)
            ],
            "forgotten_topics_data": [
                topic | {"partitions": [key.partition for key in keys]}
                for topic, keys in _by_topic(forgotten, sent)
            ],
        }

    def answered(self, session_id: int) -> None:
        self._id, self._epoch = (
            session_id,
            0 if session_id == NO_SESSION else self._epoch % EPOCH_MAX + 1,
        )

    def restart(self) -> None:
        """Let the next request name all partitions. The broker then replaces the session."""
        self._must_restart = True


def _by_topic(
    keys: Iterable[TopicPartition], wanted: Wanted
) -> list[tuple[dict[str, Any], list[TopicPartition]]]:
    """Keep the order: without a session, it decides which partitions get records first."""
    runs = groupby(keys, lambda key: (key.topic, wanted[key][0].topic_id))
    return [({"topic": name, "topic_id": topic_id}, list(some)) for (name, topic_id), some in runs]


def _partition(key: TopicPartition, leader: Leader, position: Position) -> dict[str, int]:
    return {
        "partition": key.partition,
        "current_leader_epoch": leader.epoch,
        "fetch_offset": position.fetch_offset,
        # It may end in the gap.
        "last_fetched_epoch": position.epoch if position.unconfirmed is None else NO_LEADER_EPOCH,
        "partition_max_bytes": PARTITION_BYTES_MAX,
    }
