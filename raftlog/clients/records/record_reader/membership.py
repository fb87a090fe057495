"""A member of a consumer group.

librdkafka joins the group and commits the offsets, but fetches no records: see fetcher.py.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftlog.base.ids import NO_LEADER_EPOCH, TopicPartition
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.wire import ALLOW
from raftlog.clients.records.delivery_problems import error_of_kind, is_timeout

if TYPE_CHECKING:
    from confluent_kafka import Consumer, KafkaError
    from confluent_kafka import TopicPartition as Partition

COMMITTED_WAIT_S_MIN: Final = 2.0  # For the offsets of the group. It doubles after each timeout.
COMMITTED_WAIT_S_MAX: Final = 32.0
DISCOVERY_S: Final = 3.0  # A reader that follows looks for new topics and partitions this often.
POLL_INTERVAL: Final = "max.poll.interval.ms"
# One record may take as long as a job of `work`. Without a limit, a hung member would block every
# rebalance of its group.
POLL_INTERVAL_MS_DEFAULT: Final = 1_800_000
POLL_INTERVAL_MS_MIN: Final = 6_000  # Brokers refuse shorter sessions by default.
POLL_INTERVAL_MS_MAX: Final = 86_400_000  # librdkafka's limit.
SESSION_TIMEOUT_MS: Final = 45_000
STARTS_PAUSE_S: Final = 0.1  # The starts that become known within this time share one commit.


class Membership:
    """A member of one group. Call `poll` regularly, and `close` at the end.

    `on_change` gets None when the member has lost its partitions. After a new assignment, it gets
    the committed offset and leader epoch of each partition. An offset is negative if there is none.
    """

    def __init__(
        self,
        session: Session,
        group: str,
        *,
        client_id: str | None,
        isolation: str,
        follows: bool,
        on_change: Callable[[Mapping[TopicPartition, tuple[int, int]] | None], None],
    ) -> None:
        interval_ms = _poll_interval_ms(session.properties)
        settings = {
            "group.id": group,
            "enable.auto.offset.store": False,
            "isolation.level": isolation.replace("-", "_"),
            POLL_INTERVAL: interval_ms,
            "session.timeout.ms": min(SESSION_TIMEOUT_MS, interval_ms),
        }
        if client_id is not None:
            settings["client.id"] = client_id
        if follows:
            settings["topic.metadata.refresh.interval.ms"] = round(1000 * DISCOVERY_S)
        self._follows = follows
        self._consumer = session.consumer(**settings)
        self._group = group
        self._on_change = on_change
        # A new assignment whose committed offsets are not known yet.
        self._new: list[Partition] | None = None
        self._wait_s = COMMITTED_WAIT_S_MIN
        self._rewound: set[TopicPartition] = set()
        self._starts: dict[TopicPartition, Partition] = {}  # Those that are still to be committed.
        self._starts_due_s = 0.0

    def close(self) -> None:
        """Leave the group, and commit the offsets."""
        self._consumer.close()

    def join(self, topics: Sequence[str]) -> None:
        from confluent_kafka import OFFSET_END
        from confluent_kafka import TopicPartition as Partition

        def revoked(_consumer: Consumer, _partitions: list[Partition]) -> None:
            self._new = None
            self._starts = {}  # They are stored, too, so librdkafka commits them now.
            self._on_change(None)

        def assigned(consumer: Consumer, partitions: list[Partition]) -> None:
            # Start at the end and pause, so that librdkafka fetches no records.
            consumer.assign(
                [Partition(each.topic, each.partition, OFFSET_END) for each in partitions]
            )
            consumer.pause(partitions)
            self._new = partitions

        self._consumer.subscribe(
            list(topics), on_assign=assigned, on_revoke=revoked, on_lost=revoked
        )

    def poll(self, wait_s: float) -> None:
        """Take part in a rebalance, if there is one. Raises ClientError."""
        from confluent_kafka import KafkaException

        if self._starts and monotonic_s() >= self._starts_due_s:
            self._commit_starts()
        message = self._consumer.poll(wait_s if self._new is None else 0)
        if message is not None and (error := message.error()) is not None:
            self._check(error, message.topic())
        if self._new is None:
            return

        try:
            found = self._consumer.committed(self._new, self._wait_s) if self._new else []
        except KafkaException as problem:
            self._check(problem.args[0], None)
            if is_timeout(problem.args[0]):
                self._wait_s = min(2 * self._wait_s, COMMITTED_WAIT_S_MAX)
            return
        for each in found:
            if each.error is not None:
                self._check(each.error, each.topic)
                return

        self._new = None
        self._wait_s = COMMITTED_WAIT_S_MIN
        committed = {}
        for each in found:
            epoch = NO_LEADER_EPOCH if each.leader_epoch is None else each.leader_epoch
            committed[TopicPartition(each.topic, each.partition)] = each.offset, epoch
        self._on_change(committed)

    def store(self, key: TopicPartition, offset: int, leader_epoch: int) -> None:
        """Note the offset at which the group continues.

        It is committed every few seconds, in a rebalance, and at the end.
        """
        from confluent_kafka import TopicPartition as Partition

        offsets = [Partition(*key, offset, leader_epoch=leader_epoch)]
        self._consumer.store_offsets(offsets=offsets)
        if key in self._rewound:
            self._rewound.remove(key)
            self._starts.pop(key, None)
            self._consumer.commit(offsets=offsets, asynchronous=True)

    def start(self, key: TopicPartition, offset: int) -> None:
        """Commit where the group begins in a partition for which it has no valid offset.

        Otherwise its next member might begin at a later end, and skip the records in between.
        """
        from confluent_kafka import TopicPartition as Partition

        self._starts[key] = Partition(*key, offset)
        self.store(key, offset, NO_LEADER_EPOCH)

    def _commit_starts(self) -> None:
        self._consumer.commit(offsets=list(self._starts.values()), asynchronous=True)
        self._starts = {}
        self._starts_due_s = monotonic_s() + STARTS_PAUSE_S

    def rewind(self, key: TopicPartition) -> None:
        """Commit the next stored offset at once.

        By itself, librdkafka commits only higher offsets and epochs.
        """
        self._rewound.add(key)

    def restart(self, key: TopicPartition) -> None:
        """Commit offset 0 for a partition whose topic was deleted and created again.

        The offset from the deleted topic would make the group skip records of the new one.
        """
        from confluent_kafka import KafkaException

        self.rewind(key)
        with suppress(KafkaException):  # A member that has lost the partition can't commit.
            self.store(key, 0, NO_LEADER_EPOCH)

    def _check(self, error: KafkaError, topic: str | None) -> None:
        """Raise errors that do not go away by themselves."""
        from confluent_kafka import KafkaError as Error

        passing_codes = (
            Error._WAIT_COORD,
            Error.COORDINATOR_LOAD_IN_PROGRESS,
            Error.COORDINATOR_NOT_AVAILABLE,
            Error.NOT_COORDINATOR,
            Error.UNSTABLE_OFFSET_COMMIT,
        )
        if error.retriable() or is_timeout(error) or error.code() in passing_codes:
            return
        missing_codes = (
            Error.UNKNOWN_TOPIC_OR_PART,
            Error.UNKNOWN_TOPIC_ID,
            Error._UNKNOWN_TOPIC,
            Error._UNKNOWN_PARTITION,
        )
        if self._follows and error.code() in missing_codes:
            return

        is_about_topic = topic and error.code() != Error.GROUP_AUTHORIZATION_FAILED
        subject = topic if is_about_topic else f"group {self._group}"
        if error.code() in (Error.GROUP_AUTHORIZATION_FAILED, Error.TOPIC_AUTHORIZATION_FAILED):
            raise error_of_kind(error, f"{subject}: {error.str().rstrip('.')}: {ALLOW}")
        raise error_of_kind(error, f"{subject}: {error.str()}")


def _poll_interval_ms(properties: Mapping[str, str]) -> int:
    text = properties.get(POLL_INTERVAL, str(POLL_INTERVAL_MS_DEFAULT)).strip()
    if not text.isdecimal():
        raise InvalidArgument(f"{POLL_INTERVAL} must be a whole number, not {text!r}")
    return max(POLL_INTERVAL_MS_MIN, min(int(text), POLL_INTERVAL_MS_MAX))
