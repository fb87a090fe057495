"""Sends the new topics of a plan in groups, because each request waits for a commit of its own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftlog.clients.admin.arguments import successes
from raftlog.clients.admin.queries.topics import creation_of, send_creations
from raftlog.clients.admin.topics import wanted_topic
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Refused, Unreachable
from raftlog.clients.connection.unknown_outcomes import is_outcome_unknown

from .steps import CreateTopic, Step

# A group ends at either limit, so that its request is answered in time.
TOPICS_MAX: Final = 50
PARTITIONS_MAX: Final = 500


class Creations:
    """Creates or validates consecutive new topics together.

    The caller sends each step alone that has not succeeded here. So a refusal is always that of one
    topic, and never that of a group that is too large for a quota or a limit.
    """

    def __init__(self, brokers: Brokers, steps: Sequence[Step], *, validate_only: bool) -> None:
        self._brokers = brokers
        self._steps = steps
        self._validate_only = validate_only
        self._end = 0  # The number of the first step after the latest group.
        self._outcomes: dict[str, Refused | None] = {}

    def succeeds(self, number: int) -> bool:
        """True if this step has succeeded with its group. Call it for each step, in their order.

        Raises ClientError if the cluster is unreachable, or if the outcome is unknown.
        """
        step = self._steps[number]
        if not isinstance(step, CreateTopic):
            return False
        if number >= self._end:
            group = self._group_from(number)
            self._end = number + len(group)
            self._outcomes = self._send(group) if len(group) > 1 else {}
        if step.name not in self._outcomes:
            return False
        error = self._outcomes[step.name]
        if is_outcome_unknown(error):
            successes({step.name: error}, None, subject="topic {}")  # This raises the error.
        return error is None

    def _group_from(self, number: int) -> list[CreateTopic]:
        group: list[CreateTopic] = []
        partition_count = 0
        for step in self._steps[number : number + TOPICS_MAX]:
            if not isinstance(step, CreateTopic):
                break
            partition_count += step.topic.partitions or 1
            if group and partition_count > PARTITIONS_MAX:
                break
            group.append(step)
        return group

    def _send(self, group: Sequence[CreateTopic]) -> dict[str, Refused | None]:
        try:
            wanted = {step.name: wanted_topic(*step.topic, assignment=None) for step in group}
            creations = [
                {"name": name, **creation_of(self._brokers, **topic._asdict())}
                for name, topic in wanted.items()
            ]
            return send_creations(self._brokers, creations, validate_only=self._validate_only)
        except ClientError as error:
            if isinstance(error, Unreachable) or is_outcome_unknown(error):
                raise
            return {}
