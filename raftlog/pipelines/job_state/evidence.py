"""PURE: all that the verdict knows. assessment.py collects it."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from raftlog.base.ids import TopicPartition
from raftlog.clients.records.captured.erasure import CapturedTopic

from .gaps import Gap
from .kinds import properties_of
from .links import Link
from .positions import Position, Source
from .reports import JobStatus


class Reading(NamedTuple):
    """The committed position of a job in one partition, and that partition."""

    position: Position
    source: Source
    caught_up_ms: int | None = None  # When a job that passes deletes on last had all records.


@dataclass(frozen=True)
class JobEvidence:
    """A job's last report, and what the cluster shows about it."""

    report: JobStatus
    readings: Sequence[Reading] = ()
    is_complete: bool = False  # True if each partition that it reads has a reading.
    topic_links: Sequence[Link] = ()  # Those whose targets are topics that it may still write.
    sharing_jobs: Sequence[str] = ()  # The sinks that overwrite its offsets in its group.

    @property
    def is_promoted(self) -> bool:
        """True for a mirror that may no longer write any of its targets."""
        kind = properties_of(self.report.kind)
        return kind.can_be_promoted and bool(self.report.links) and not self.topic_links


@dataclass(frozen=True, kw_only=True)
class Evidence:
    now_ms: int
    jobs: Sequence[JobEvidence]
    gaps: Sequence[Gap] = ()
    captured: Mapping[str, CapturedTopic] = field(default_factory=dict)
    stopped_mirror_topics: Collection[str] = ()
    query_sources: Mapping[str, Sequence[str]] = field(default_factory=dict)  # By target.
    # The ids of the open transactions that have held a job for long, if the user may see them.
    transactional_ids: Mapping[TopicPartition, str] = field(default_factory=dict)
