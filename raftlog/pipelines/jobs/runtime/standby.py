"""Chooses the active one among the instances of a job.

They form a consumer group on the job's topic, and the member that has its partition is active. The
group only keeps two instances from disturbing each other. Safety comes from the destination,
which fences stale writes, so two active instances lose and repeat nothing. An instance therefore
stays active while it is cut off from the group, and becomes active if it is not allowed to join.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftlog.clients.connection.brokers import Brokers, is_retriable
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.pipelines.job_state.status import ensure_job_topic, job_topic

from .credentials import LibrdkafkaLogin

if TYPE_CHECKING:
    from confluent_kafka import Consumer, TopicPartition

LOOK_INTERVAL_S: Final = 5.0
SESSION_S: Final = 6  # The lowest that brokers accept by default.
SETTINGS: Final = {
    # With this assignor, a standby that joins or leaves does not take the partition away.
    "partition.assignment.strategy": "cooperative-sticky",
    "session.timeout.ms": SESSION_S * 1000,
    "heartbeat.interval.ms": 1000,
    "max.poll.interval.ms": 120_000,
    "enable.auto.commit": False,
    "topic.metadata.refresh.interval.ms": 10_000,
    "reconnect.backoff.max.ms": 2000,
}
REFUSALS: Final = (
    "GROUP_AUTHORIZATION_FAILED",
    "TOPIC_AUTHORIZATION_FAILED",
    "INVALID_SESSION_TIMEOUT",
    "INCONSISTENT_GROUP_PROTOCOL",
)


class NoElection:
    """Replaces the election for a job whose instances are all active."""

    is_active = True
    is_standby = False
    refusal = None
    error = None

    def poll(self, wait_s: float) -> None:
        time.sleep(wait_s)


class Election:
    """One instance's membership in the group of a job. Call `poll` often, and `close` once."""

    def __init__(self, brokers: Brokers, name: str, log: Callable[[str], None]) -> None:
        self.is_active = False
        self.is_standby = False  # True once the group has made another instance the active one.
        # Why this instance works without the group, if it does.
        self.refusal: str | None = None
        self.error: ClientError | None = None  # Why its last attempt to join has failed.
        self._brokers = brokers
        self._name = name
        self._log = log
        self._consumer: Consumer | None = None
        self._has_partition = False
        self._look_s = time.monotonic()
        self._news: str | None = None

    def poll(self, wait_s: float) -> None:
        self._follow_login()
        # A standby checks the topic regularly: if it is deleted, no member gets its partition.
        if not self._has_partition and time.monotonic() >= self._look_s:
            self._join()
            self._look_s = time.monotonic() + LOOK_INTERVAL_S
        if self._consumer is None:
            time.sleep(wait_s)
            return
        message = self._consumer.poll(wait_s)
        error = None if message is None else message.error()
        if error is not None and error.name() in REFUSALS:
            self._work_alone(f"group {job_topic(self._name)}: {error.str()}")

    def close(self) -> None:
        """Leave the group, so that a standby takes over at once."""
        if self._consumer is not None:
            self._consumer.close()

    def _follow_login(self) -> None:
        """Join again if the consumer can't take the new login, such as a certificate."""
        if self._consumer is not None and not self._login.update(self._consumer):
            self._consumer.close()
            self._consumer = None
            self._has_partition = False
            self._look_s = time.monotonic()

    def _join(self) -> None:
        topic = job_topic(self._name)
        try:
            ensure_job_topic(self._brokers, self._name)
            if self._consumer is None:
                self._login = LibrdkafkaLogin(self._brokers.session)
                self._consumer = self._brokers.session.consumer(**SETTINGS, **{"group.id": topic})
                self._consumer.subscribe(
                    [topic], on_assign=self._assigned, on_revoke=self._lost, on_lost=self._lost
                )
            self.error = None
        except ClientError as error:
            self.error = error
            if isinstance(error, Refused) and not is_retriable(error):
                self._work_alone(str(error))
            elif not self.is_active:
                self._tell("waiting for the cluster", f": {error}")

    def _assigned(self, consumer: Consumer, added: list[TopicPartition]) -> None:
        from confluent_kafka import OFFSET_END

        for partition in added:
            partition.offset = OFFSET_END
        consumer.incremental_assign(added)
        consumer.pause(added)
        self._has_partition |= any(each.partition == 0 for each in added)
        self.is_active = self._has_partition
        self.is_standby = not self._has_partition
        self.refusal = None
        self.error = None
        self._tell("active" if self.is_active else "standby: another instance is active")

    def _lost(self, _consumer: Consumer, removed: list[TopicPartition]) -> None:
        """The next assignment says whether another instance has taken over."""
        self._has_partition &= all(each.partition != 0 for each in removed)

    def _work_alone(self, reason: str) -> None:
        self.is_active = True
        self.refusal = f"a standby would run at the same time: {reason}"
        self._tell("active without its group", f"; {self.refusal}")

    def _tell(self, news: str, detail: str = "") -> None:
        if news != self._news:
            self._news = news
            self._log(news + detail)
