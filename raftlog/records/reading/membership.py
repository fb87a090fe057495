"""A member of a consumer group.

librdkafka joins the group and commits the offsets, but fetches no records: see fetcher.py.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from raftlog.client.session import Session
from raftlog.client.wire import ALLOW
from raftlog.ids import NO_LEADER_EPOCH, TopicPartition
from raftlog.records.delivery_problems import error_of_kind, is_timeout

if TYPE_CHECKING:
    from confluent_kafka import Consumer, KafkaError
    from confluent_kafka import TopicPartition as Partition

COMMITTED_WAIT_S_MIN: Final = 2.0  # For the offsets of the group. It doubles after each timeout.
COMMITTED_WAIT_S_MAX: Final = 32.0


class Membership:
    """Call `poll` regularly, and `close` at the end.

    `on_change` gets None when the member has lost its partitions. For new ones it gets the
    committed offsets, negative if there is none, and their leader epochs.
    """

    def __init__(
        self,
        session: Session,
        group: str,
        *,
        isolation: str,
        on_change: Callable[[Mapping[TopicPartition, tuple[int, int]] | None], None],
    ) -> None:
        settings = {
            "group.id": group,
            "enable.auto.offset.store": False,
            "isolation.level": isolation.replace("-", "_"),
        }
        self._consumer = session.consumer(**settings)
        self._group = group
        self._on_change = on_change
        self._new: list[Partition] | None = None  # An assignment whose offsets are not known yet.
        self._wait_s = COMMITTED_WAIT_S_MIN
        self._rewound: set[TopicPartition] = set()

    def close(self) -> None:
        """Leave the group, and commit the offsets."""
        self._consumer.close()

    def join(self, topics: Sequence[str]) -> None:
        from confluent_kafka import OFFSET_END
        from confluent_kafka import TopicPartition as Partition

        def revoked(_consumer: Consumer, _partitions: list[Partition]) -> None:
            self._new = None
            self._on_change(None)

        def assigned(consumer: Consumer, partitions: list[Partition]) -> None:
            # Nothing is there to fetch.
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

        message = self._consumer.poll(wait_s if self._new is None else 0)
        if message is not None and (error := message.error()) is not None:
            self._check(error, message.topic())
        if self._new is None:
            return
        try:
            found = self._consumer.committed(self._new, self._wait_s) if self._new else []
        except KafkaException as problem:
            self._check(problem.args[0], None)
            self._wait_s = (
                min(2 * self._wait_s, COMMITTED_WAIT_S_MAX)
                if is_timeout(problem.args[0])
                else self._wait_s
            )
            return
        for each in found:
            if each.error is not None:
                self._check(each.error, each.topic)
                return
        self._new = None
        self._wait_s = COMMITTED_WAIT_S_MIN
        epochs = (
            NO_LEADER_EPOCH if each.leader_epoch is None else each.leader_epoch for each in found
        )
        self._on_change(
            {
                TopicPartition(each.topic, each.partition): (each.offset, epoch)
                for each, epoch in zip(found, epochs, strict=True)
            }
        )

    def store(self, key: TopicPartition, offset: int, leader_epoch: int) -> None:
        """Note the offset at which the group continues.

        It is committed every few seconds, in a rebalance, and at the end.
        """
        from confluent_kafka import TopicPartition as Partition

        offsets = [Partition(*key, offset, leader_epoch=leader_epoch)]
        self._consumer.store_offsets(offsets=offsets)
        if key in self._rewound:
            self._rewound.remove(key)
            self._consumer.commit(offsets=offsets, asynchronous=True)

    def rewind(self, key: TopicPartition) -> None:
        """Commit the next stored offset at once.

        By itself, librdkafka commits only higher offsets and epochs.
        """
        self._rewound.add(key)

    def restart(self, key: TopicPartition) -> None:
        """Replace the offset in a deleted topic, which would make the group skip records of the new
        one.
        """
        self.rewind(key)
        self.store(key, 0, NO_LEADER_EPOCH)

    def _check(self, error: KafkaError, topic: str | None) -> None:
        """Raise errors that do not go away by themselves."""
        from confluent_kafka import KafkaError as Error

        moving = (
            Error._WAIT_COORD,
            Error.COORDINATOR_LOAD_IN_PROGRESS,
            Error.COORDINATOR_NOT_AVAILABLE,
            Error.NOT_COORDINATOR,
        )
        if not (
            error.retriable()
            or is_timeout(error)
            or error.code() in (*moving, Error.UNSTABLE_OFFSET_COMMIT)
        ):
            is_denied = error.code() in (
                Error.GROUP_AUTHORIZATION_FAILED,
                Error.TOPIC_AUTHORIZATION_FAILED,
            )
            subject = (
                topic
                if topic and error.code() != Error.GROUP_AUTHORIZATION_FAILED
                else f"group {self._group}"
            )
            raise error_of_kind(
                error,
                f"{subject}: {error.str().rstrip('.')}: {ALLOW}"
                if is_denied
                else f"{subject}: {error.str()}",
            )
