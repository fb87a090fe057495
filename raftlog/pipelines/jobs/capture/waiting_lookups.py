"""Finds out whether a query waits for a heartbeat. This only reads, so it wears out no disk.

The report of a query names its stream and its lookups. Its offsets tell whether records wait.
A wrong answer changes no result: it costs a heartbeat, or delays a record until the next one.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from raftlog.base.ids import JOB_TOPIC_PREFIX, TopicName
from raftlog.base.protocol.acls import Operation
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.admin.queries.groups import commits_of, may_list_all_groups
from raftlog.clients.admin.queries.offsets import LATEST, known_offsets
from raftlog.clients.admin.queries.rights import lacking_rights
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.deadlines import until
from raftlog.clients.connection.errors import ClientError, NotAuthorized
from raftlog.pipelines.job_state.reports import LIVE_STATES
from raftlog.pipelines.job_state.status import REPORT_INTERVAL_S, read_statuses

LOOK_S_MAX: Final = 0.5  # An offline topic of another job must not hold up the capture.


class WaitingLookups:
    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._sees_jobs: bool | None = None
        self._streams: dict[str, TopicName] | None = None  # By group. None if they are not known.
        self._listed_s = -math.inf

    def may_wait_for(self, topics: Collection[TopicName]) -> bool:
        """True if a query that looks up one of these topics lags, or if that is not known."""
        try:
            with until(monotonic_s() + LOOK_S_MAX):
                if monotonic_s() - self._listed_s >= REPORT_INTERVAL_S:
                    self._listed_s = monotonic_s()
                    self._streams = self._find_streams(topics)
                if self._streams is not None:
                    return any(self._lags(group, topic) for group, topic in self._streams.items())
        except ClientError as error:
            if isinstance(error, NotAuthorized):  # The brokers would log each further denial.
                self._sees_jobs = False
            self._streams = None
        return True

    def _find_streams(self, topics: Collection[TopicName]) -> dict[str, TopicName] | None:
        if self._sees_jobs is None:
            self._sees_jobs = may_list_all_groups(self._brokers)
        if not self._sees_jobs:
            return None
        visible = [each.name for each in self._brokers.metadata().topics]
        reports = [name for name in visible if name.startswith(JOB_TOPIC_PREFIX)]
        if lacking_rights(self._brokers, reports, [Operation.READ]):
            return None
        names = [each.removeprefix(JOB_TOPIC_PREFIX) for each in reports]
        streams = {
            link.group: link.source
            for job in read_statuses(self._brokers, names)
            if job.kind == "sql" and job.state in LIVE_STATES
            if any(each.group is None and each.source in topics for each in job.links)
            for link in job.links
            if link.group is not None
        }
        return streams if set(streams.values()).issubset(visible) else None

    def _lags(self, group: str, topic: TopicName) -> bool:
        offsets = {key: each.offset for key, each in commits_of(self._brokers, group).items()}
        leaders = self._brokers.leaders([topic])
        ends = known_offsets(self._brokers, list(leaders), LATEST, leaders=leaders)
        return any(offsets.get(key, 0) < end for key, end in ends.items())
