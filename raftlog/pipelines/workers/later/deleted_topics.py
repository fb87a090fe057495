"""Recognizes the stored jobs of a deleted topic, which must not run as jobs of its successor."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Final

from raftlog.base.ids import MIRROR_CONFIGS
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.admin.queries.configs import TOPIC, Resource, config_values
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.deadlines import until
from raftlog.clients.connection.errors import ClientError, NotAuthorized
from raftlog.clients.connection.session import Session
from raftlog.clients.records.dead_letters.names import due_topic
from raftlog.clients.records.identity import identity_of, moves_in
from raftlog.clients.records.waiting_jobs import TopicIds

from .. import logger

TIMEOUT_S: Final = 2.0  # The worker renews no lock during a lookup.
KEPT_S: Final = 1.0


class DeletedTopics:
    """Looks up the jobs whose topic id the worker does not know."""

    def __init__(self, session: Session, group: str) -> None:
        self._session = session
        self._group = group
        self._answers: dict[TopicIds, bool | None] = {}
        self._asked_s = -math.inf

    def is_deleted(self, topic: str, stored: TopicIds) -> bool | None:
        """True if `topic` is not the topic of a job. None if the cluster does not answer."""
        if monotonic_s() - self._asked_s > KEPT_S:
            self._answers.clear()
        if stored not in self._answers:
            try:
                with until(monotonic_s() + TIMEOUT_S), Brokers(self._session) as brokers:
                    self._answers[stored] = self._look_up(brokers, topic, stored)
            except ClientError as error:
                logger.warning("a delayed job waits until topic %s is found: %s", topic, error)
                self._answers[stored] = None
            self._asked_s = monotonic_s()
        return self._answers[stored]

    def _look_up(self, brokers: Brokers, topic: str, stored: TopicIds) -> bool:
        names = (topic, due_topic(self._group, topic))
        found = [each for name in names if (each := identity_of(brokers, name))]
        ids = {each.topic_id for each in found}
        # A mirror gives both topics new ids. Use the former ids of both, or of neither.
        with suppress(NotAuthorized):
            configs = [
                config_values(brokers, Resource(TOPIC, each.topic), MIRROR_CONFIGS)
                for each in found
            ]
            ids |= {move.origin.topic_id for each in configs for move in moves_in(each)}
        # If the due topic is unknown too, the job was copied from a cluster with other ids.
        return stored.due in ids and stored.topic not in ids
