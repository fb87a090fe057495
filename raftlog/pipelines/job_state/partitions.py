"""`Admin.add_partitions`, and the readers that more partitions would mislead."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.display import printable
from raftlog.clients.admin.arguments import Names, OnError, names_of, successes, whole_number
from raftlog.clients.admin.connected import Connected
from raftlog.clients.admin.overtaking import LOOK_S_MAX, overtaking_risks
from raftlog.clients.admin.queries.configs import TOPIC, visible_configs
from raftlog.clients.admin.queries.offsets import LATEST, known_offsets
from raftlog.clients.admin.queries.topics import create_partitions
from raftlog.clients.admin.retention import POLICY
from raftlog.clients.admin.topics import checked_assignment
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.deadlines import limited, until
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.topic_changes import wait_for_writers


class PartitionAdmin(Connected):
    """Adds partitions to topics."""

    def add_partitions(
        self,
        topics: Names,
        *,
        total: int,
        assignment: Sequence[Sequence[int]] | None = None,
        force: bool = False,
        validate_only: bool = False,
        on_error: OnError[str] | None = None,
    ) -> list[str]:
        """Add partitions to topics, and return the names of the topics that were changed.

        Existing records stay where they are, but new records with the same key may go to another
        partition. So the call is refused if ordered workers have records left in a topic. It is
        also refused if a topic with records is compacted, or if a job reads it by key, unless a
        capture or a continuous query writes it.

        It returns 1.5 s after the change, when `produce` in other programs uses the new partitions.

        Args:
            topics: One or more names.
            total: The number of partitions that each topic has afterwards.
            assignment: The brokers of each new partition.
            force: Add the partitions even if that moves keys which readers depend on.
            validate_only: Only check the request, and change nothing.
            on_error: Called with the name of each topic that the cluster refuses, and its error.
                Without it, the first error is raised after all have been tried.

        Raises:
            NotFound: A topic does not exist.
            Refused: A topic already has at least `total` partitions, or more would break it, as
                with `__consumer_offsets` and `_schemas`.
            ClientError: Readers depend on the keys, and `force` is False. No topic is changed.
        """
        names = names_of(topics, "topic")
        count = whole_number(total, "total", minimum=1)
        replicas = checked_assignment(assignment)
        if not force and (risks := partition_risks(self._brokers, names, count)):
            raise ClientError(
                f"no partitions were added. {' '.join(risks)} To add them now, pass force=True"
            )
        outcomes = create_partitions(
            self._brokers, names, count, assignment=replicas, validate_only=validate_only
        )
        if None in outcomes.values() and not validate_only:
            wait_for_writers()
        return list(successes(outcomes, on_error, subject="topic {}"))


def partition_risks(brokers: Brokers, topics: Sequence[str], total: int) -> list[str]:
    """Say what goes wrong if these topics grow to `total` partitions, and how to prevent it.

    What the user may not see is left out, because adding partitions needs no right on it.
    """
    growing = [topic for topic in topics if _may_move_keys(brokers, topic, total)]
    if not growing:
        return []
    return [*overtaking_risks(brokers, growing), *_splitting_risks(brokers, growing)]


def _may_move_keys(brokers: Brokers, topic: str, total: int) -> bool:
    """True if the topic has fewer partitions than `total`, and may have had records."""
    with suppress(ClientError), until(monotonic_s() + limited(LOOK_S_MAX)):
        partitions = list(brokers.leaders([topic]))
        if len(partitions) < total:
            ends = known_offsets(brokers, partitions, LATEST)
            return any(ends.get(each) != 0 for each in partitions)
    return False  # The request for more partitions reports the error.


def _splitting_risks(brokers: Brokers, topics: Sequence[str]) -> list[str]:
    """Return a text for each topic in which a key that moves would keep its old value."""
    # These imports load the protocol, which is slow.
    from raftlog.clients.records.librdkafka_producer.partitioners import SPLIT_KEY_ADVICE

    from .owners import Pipeline, is_bookkeeping
    from .reports import reads_by_key

    reasons: dict[str, list[str]] = {each: [] for each in topics if not is_bookkeeping(each)}
    with suppress(ClientError), until(monotonic_s() + limited(LOOK_S_MAX)):
        for topic, configs in visible_configs(brokers, TOPIC, list(reasons), [POLICY]).items():
            if "compact" in configs.get(POLICY, ""):
                reasons[topic].append("compacted")
        pipeline = Pipeline(brokers)
        for topic, found in reasons.items():
            if readers := [f"job {j.name}" for j in pipeline.reports if reads_by_key(j, topic)]:
                found.append(f"read by key by {', '.join(readers)}")
            # These writers keep each key in its partition.
            role = pipeline.topics.get(topic) if found else None
            if role is not None and role.kind in ("capture", "sql"):
                found.clear()
    return [
        printable(
            f"Topic {topic} is {', and '.join(found)}. More partitions move keys, and a key's old "
            "value then stays, even after a delete. To prevent that: stop the producers, add the "
            f"partitions, and repair the keys before you start the producers. {SPLIT_KEY_ADVICE}."
        )
        for topic, found in reasons.items()
        if found
    ]
