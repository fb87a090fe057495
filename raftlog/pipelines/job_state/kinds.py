"""PURE: the kinds of jobs, and the properties in which they differ.

Ask for a property, as in `properties_of(job.kind).reads_topics`. Compare the name only to choose
what belongs to one kind alone, such as its advice.

A new kind needs a row here, a folder in pipelines/jobs/, and its command in
cli/commands/jobs/tasks.py.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

# The name of the command, which is also the key in a job file. A job's report may have any other
# string: a kind from a later release, or "unknown" if the report can't be read.
# No `type` statement, because `get_args` reads it.
JobKind = Literal["sink", "mirror", "capture", "sql", "http"] | str


@dataclass(frozen=True, kw_only=True)
class KindProperties:
    """The properties of one kind. The defaults are what is assumed of an unknown kind."""

    label: str  # What the console calls one job of this kind.
    plural: str
    # Its source, if that is outside the cluster. Then only the job itself can measure its lag.
    origin: Literal["database", "cluster", "senders"] | None = None
    reads_topics: bool = False  # It reads topics of its cluster. Group offsets show how far.
    # Its targets are tables, which also hold its position. Its group offsets are only a copy.
    writes_tables: bool = False
    serves_requests: bool = False  # It has no position, and is one producer among others.
    has_bad_records: bool = False  # It sets aside the records that it can't convert.
    has_errors_topic: bool = False  # Its bad records are in a topic beside its target.
    has_slot: bool = False  # Its replication slot keeps all changes until it has read them.
    can_be_promoted: bool = False  # Its targets can become ordinary topics, which ends its work.

    @property
    def writes_topics(self) -> bool:
        return not self.writes_tables


KINDS: Final[Mapping[JobKind, KindProperties]] = {
    "sink": KindProperties(
        label="sink",
        plural="sinks",
        reads_topics=True,
        writes_tables=True,
        has_bad_records=True,
    ),
    "mirror": KindProperties(
        label="mirror",
        plural="mirrors",
        origin="cluster",
        can_be_promoted=True,
    ),
    "capture": KindProperties(
        label="capture",
        plural="captures",
        origin="database",
        has_slot=True,
    ),
    "sql": KindProperties(
        label="query",
        plural="queries",
        reads_topics=True,
        has_bad_records=True,
        has_errors_topic=True,
    ),
    "http": KindProperties(
        label="HTTP input",
        plural="HTTP inputs",
        origin="senders",
        serves_requests=True,
    ),
}
OTHER_KIND: Final = KindProperties(label="job", plural="jobs")


def properties_of(name: str) -> KindProperties:
    """Return the properties of a kind. Any other name, such as "queue", gets the defaults."""
    return KINDS.get(name, OTHER_KIND)
