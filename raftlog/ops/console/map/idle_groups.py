"""Asks for the ages that the map shows for lagging groups without members."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from raftlog.base.ids import Offset, TopicPartition
from raftlog.base.system.clocks import wall_ms
from raftlog.clients.admin.queries.log_reports import waiting_since_ms
from raftlog.clients.admin.queries.offsets import LATEST, known_offsets
from raftlog.clients.connection.errors import ClientError
from raftlog.ops.doctor.health import work_reports
from raftlog.pipelines.job_state.backlogs import backlogs_of
from raftlog.pipelines.job_state.group_verdict import planned_pause_s
from raftlog.pipelines.job_state.owners import Pipeline

# Since when the next record at each position waits. It is kept, so each record is fetched once.
type NextTimes = dict[tuple[TopicPartition, Offset], int]


def planned_pauses_s(pipeline: Pipeline, groups: Sequence[str]) -> dict[str, float]:
    """Return how long ago the workers of each queue have ended, if they did so on purpose."""
    queues = [name for name in groups if pipeline.groups[name].kind == "queue"]
    with suppress(ClientError):
        return {
            name: pause_s
            for name, reports in work_reports(pipeline.brokers, queues).items()
            if (pause_s := planned_pause_s(reports)) is not None
        }
    return {}


def oldest_unread_ms(pipeline: Pipeline, groups: Sequence[str], times: NextTimes) -> dict[str, int]:
    """Update `times`, and return the time of the oldest next record of each consumer group."""
    positions = {
        name: [(key, commit.offset) for key, commit in pipeline.commits.get(name, {}).items()]
        for name in groups
        if pipeline.groups[name].kind == "consumer"
    }
    wanted = {position for each in positions.values() for position in each}
    for outdated in times.keys() - wanted:
        del times[outdated]
    if missing := wanted - times.keys():
        with suppress(ClientError):
            _add_times(pipeline, missing, times)
    return {
        name: min(known_ms)
        for name, each in positions.items()
        if (known_ms := [times[position] for position in each if position in times])
    }


def _add_times(
    pipeline: Pipeline, missing: set[tuple[TopicPartition, Offset]], times: NextTimes
) -> None:
    brokers = pipeline.brokers
    leaders = brokers.leaders({key.topic for key, _ in missing})
    ends = known_offsets(brokers, list(leaders), LATEST, leaders=leaders)
    pending = {(key, offset) for key, offset in missing if offset < ends.get(key, 0)}
    while asked := dict(pending):  # A request has one position of each partition.
        unread = {key: range(offset, ends[key]) for key, offset in asked.items()}
        firsts = {
            (key, asked[key]): backlog.first_ms
            for key, backlog in backlogs_of(brokers, unread, leaders).items()
            if backlog.first_ms is not None
        }
        times |= waiting_since_ms(brokers, firsts, now_ms=wall_ms())
        pending -= asked.items()
