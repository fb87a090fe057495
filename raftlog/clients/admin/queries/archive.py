"""Requests about the archive of a raftlog cluster and its contents.

They use Kafka's config APIs: a question describes a hidden broker config, and an order sets one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.archive_questions import ORDER, OWNER, ArchiveAnswer
from raftlog.base.protocol.archive_report import CONFIG_NAME, ArchiveReport
from raftlog.base.protocol.error_phrases import UNKNOWN_BROKER_CONFIG
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from .configs import (
    BROKER,
    SET,
    TIERED,
    TOPIC,
    Change,
    Resource,
    alter_configs,
    broker_reports,
    describe_several,
    hidden_config,
)
from .offsets import EARLIEST, EARLIEST_LOCAL, LATEST_TIERED, known_offsets

OWNER_WAIT_S: Final = 7.0  # A broker needs five seconds to be sure that a clone has the archive.


class Placement(NamedTuple):
    """Where the records of a tiered partition are. Each end is exclusive."""

    start_offset: int
    local_start_offset: int  # The earlier records are not on the leader's disk.
    archived_end_offset: int

    @property
    def remote_count(self) -> int:
        """The number of offsets that only the archive has."""
        return self.local_start_offset - self.start_offset


def archive_reports(brokers: Brokers) -> dict[int, ArchiveReport | None]:
    """Return the report of each broker that answers, or None if it has no archive.

    Raises ClientError.
    """
    return broker_reports(brokers, CONFIG_NAME, ArchiveReport.parse, about="the archive")


def ask(brokers: Brokers, node: int, question: str, *, wait_s: float) -> ArchiveAnswer | None:
    """Return a broker's answer, which is pending if it takes longer than `wait_s`.

    Return None if the broker has no archive. Raises ClientError.
    """
    deadline_s = monotonic_s() + wait_s
    # This loop needs no sleep, because the broker pauses before a pending answer.
    while (text := hidden_config(brokers, node, question)) is not None:
        try:
            answer = ArchiveAnswer.parse(text)
        except ValueError as error:
            raise ClientError(f"the answer of broker {node} can't be read: {error}") from None
        if not answer.is_pending or monotonic_s() >= deadline_s:
            return answer
    return None


def order(brokers: Brokers, node: int, what: str) -> None:
    """Give an order to a broker that has an archive. Raises ClientError."""
    resource = Resource(BROKER, str(node))
    error = alter_configs(brokers, {resource: [Change(ORDER, SET, what)]})[resource]
    if error is not None and UNKNOWN_BROKER_CONFIG in str(error):
        raise ClientError(f"broker {node} runs Apache Kafka, which can't do this")
    if error is not None:
        raise error


def ask_owner(brokers: Brokers) -> ArchiveAnswer | None:
    """Ask whether the archive is this cluster's. See `ask`."""
    nodes = brokers.node_ids()
    return ask(brokers, nodes[0], OWNER, wait_s=OWNER_WAIT_S) if nodes else None


def failed_stores(
    brokers: Brokers, reports: Mapping[int, ArchiveReport | None]
) -> dict[int, ArchiveAnswer]:
    """Let the brokers that report no problem check the store, and return the first failure.

    With nothing to upload, a broker notices a lost store only after a minute. Each broker is asked,
    because each may have its own mount. Raises ClientError.
    """
    for node, report in reports.items():
        if report is None or report.is_read_only or report.problems or not report.is_claimed:
            continue
        answer = ask(brokers, node, OWNER, wait_s=OWNER_WAIT_S)
        if answer is not None and (answer.is_pending or answer.error):
            return {node: answer}
    return {}


def tiered_among(brokers: Brokers, topics: Sequence[str]) -> list[str]:
    """Return those topics that are known to be tiered. Raises ClientError."""
    if not topics:
        return []
    resources = [Resource(TOPIC, name) for name in topics]
    found = describe_several(brokers, resources, [TIERED], with_synonyms=False)
    return [
        resource.name
        for resource, configs in found.items()
        if not isinstance(configs, ClientError) and any(each.value == "true" for each in configs)
    ]


def placements_of(
    brokers: Brokers, topics: Sequence[str]
) -> dict[TopicPartition, Placement | None]:
    """Return where the records of tiered topics are, or None if a leader does not answer.

    Raises ClientError.
    """
    leaders = brokers.leaders(topics) if topics else {}
    keys = sorted(leaders)
    starts = known_offsets(brokers, keys, EARLIEST, leaders=leaders)
    local_starts = known_offsets(brokers, keys, EARLIEST_LOCAL, leaders=leaders)
    last_tiered = known_offsets(brokers, keys, LATEST_TIERED, leaders=leaders)
    found: dict[TopicPartition, Placement | None] = dict.fromkeys(keys)
    for key in starts.keys() & local_starts.keys():
        local_start = max(starts[key], local_starts[key])
        archived_end = max(local_start, last_tiered.get(key, -1) + 1)
        found[key] = Placement(starts[key], local_start, archived_end)
    return found
