"""What is known about a cluster.

The checks get no other input, so they can be tested without a cluster.

A part that could not be found out is None. Times are in ms, by the clock of this machine unless
they say otherwise.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.base.config.archive import LIKE_RETENTION
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.archive_questions import ArchiveAnswer
from raftlog.base.protocol.archive_report import ArchiveReport
from raftlog.base.protocol.aside_report import AsideReport
from raftlog.base.protocol.clocks import ClockReport
from raftlog.base.protocol.health_report import HealthReport, ListenerReport
from raftlog.base.protocol.log_report import Chunk
from raftlog.base.protocol.scrub_report import ScrubReport
from raftlog.base.protocol.work_report import GroupWork
from raftlog.clients.admin.acls import Acl
from raftlog.clients.admin.dead_letter_topics import DeadLetterProblem
from raftlog.clients.admin.faults import NodeFault, faults_in
from raftlog.clients.admin.holdups import Presence
from raftlog.clients.records.captured.erasure import CapturedTopic
from raftlog.pipelines.job_state.positions import Loss, Position, Reason, Source, check
from raftlog.pipelines.job_state.retention_risks import RetentionRisk

from .findings import Fix

if TYPE_CHECKING:
    from raftlog.pipelines.job_state.gaps import Gap
    from raftlog.pipelines.job_state.owners import Role
    from raftlog.pipelines.job_state.reports import JobStatus

RAFTLOG_ONLY: Final = "metrics.listener"  # A setting that Apache Kafka does not have.


class Broker(NamedTuple):
    """A registered broker. `silence` is why it did not answer this machine, or None if it did."""

    node_id: int
    host: str
    port: int
    is_fenced: bool = False
    silence: str | None = None
    is_timed_out: bool = False  # It neither answered nor refused the connection.
    certificate_problem: str | None = None  # Why this machine refused its certificate.
    runs_fenced: bool = False  # It is fenced, but answers this machine.
    is_cut_off: bool = False  # It answers this machine, but does not reach the active controller.
    is_listening: bool = False  # It does not answer, but its port accepts connections.

    def __str__(self) -> str:
        return f"broker {self.node_id} ({self.host}:{self.port})"


class Partition(NamedTuple):
    """One partition.

    `offline` are the offline replicas. `adding` are those that a reassignment is still adding.
    """

    name: TopicPartition
    leader: int
    replicas: tuple[int, ...]
    isr: tuple[int, ...]
    offline: tuple[int, ...] = ()
    adding: tuple[int, ...] = ()
    epoch: int = -1
    elr: tuple[int, ...] = ()  # The eligible leader replicas. Known only if there is no leader.

    @property
    def missing(self) -> tuple[int, ...]:
        """The replicas that should be in sync, but are not."""
        return tuple(
            node for node in self.replicas if node not in self.isr and node not in self.adding
        )


class Setting(NamedTuple):
    """The value in force. `source` is one of `raftlog.clients.admin.queries.configs.SOURCES`."""

    value: str
    source: str = "default"
    is_fixed: bool = False  # Only a restart changes it.


def kept_on_disk(config: Mapping[str, Setting]) -> tuple[int, int]:
    """Return a topic's retention on a broker's disk, in ms and in bytes. -1 is no limit."""
    values = {name: setting.value for name, setting in config.items()}

    def limit(name: str) -> int:
        local = int(values.get(f"local.{name}") or LIKE_RETENTION)
        return (
            local
            if values.get("remote.storage.enable") == "true" and local != LIKE_RETENTION
            else int(values.get(name) or -1)
        )

    return limit("retention.ms"), limit("retention.bytes")


class Voter(NamedTuple):
    """A controller, as the active one sees it.

    `silent_ms` is the time since its last fetch, and `behind_ms` since it last was caught up. Each
    is None if that has not happened since the active controller was elected.
    """

    node_id: int
    silent_ms: int | None = 0
    behind_ms: int | None = 0


class Quorum(NamedTuple):
    """The controllers. `leader` is the active one, or -1."""

    leader: int
    voters: tuple[Voter, ...]
    # Without a leader: the nodes that could not be asked, if they are enough for a quorum.
    unheard: tuple[int | str, ...] = ()  # Ids, or else addresses.
    running: tuple[int, ...] = ()  # The same for the voters whose brokers answer.


class Growth(NamedTuple):
    """How fast some files grow, on average over the last `window_s` seconds.

    The growth ends after `ends_s` seconds, when retention deletes as much as is written.
    """

    window_s: float
    bytes_per_s: float
    ends_s: float = float("inf")


class Unlimited(NamedTuple):
    """A topic whose records nothing removes from a log directory, with its size there."""

    topic: str
    size_bytes: int


class Replica(NamedTuple):
    """A replica in a log directory. The offset and the chunks are known only if room is short."""

    name: TopicPartition
    size_bytes: int
    growth: tuple[Growth, ...] = ()
    start_offset: int = 0
    chunks: tuple[Chunk, ...] = ()


class Directory(NamedTuple):
    """A log directory.

    `host` is the name of its machine if the broker has one. Sizes are None if the broker does not
    tell them.
    """

    broker: int
    host: str
    path: str
    problem: str | None = None
    total_bytes: int | None = None
    free_bytes: int | None = None
    replicas: tuple[Replica, ...] = ()
    free_inodes: int | None = None  # Only `doctor DIR` sets it. Brokers report it as their health.
    unlimited: tuple[Unlimited, ...] = ()
    deleted_bytes: int = 0  # Files of deleted segments that wait for `file.delete.delay.ms`.


class FutureRecords(NamedTuple):
    """The first record of a partition with a time in the future, and what must go with it."""

    offset: int
    timestamp_ms: int
    blocking: range  # From the start of the log to the end of the last segment with such a record.
    is_all: bool = False  # True if that is the end of the log.


class Reading(NamedTuple):
    """How far a group has read one partition.

    `recent` is the first offset that has not waited for FAR_BEHIND_MS. `safe` is the first offset
    whose timestamp is younger than NEAR_SHARE of the retention. Each is None if it is not known,
    and `safe` also if nothing is deleted.

    For a share group, `committed` is the first record that it has not finished, and `finished`
    counts those after it that it has.
    """

    group: str
    partition: TopicPartition
    committed: int
    start: int
    end: int
    recent: int | None = None
    safe: int | None = None
    finished: int = 0
    oldest_ms: int = 0  # The age of the partition's first record, if retention is near.
    has_members: bool = True
    advised_bytes: int | None = None  # A larger `retention.bytes`, if the present one is near.
    # For a sink or a query that passes deletes on: the time since it last had all records.
    behind_ms: int = 0
    cut_ms: int | None = None  # When a capture deletes unread records, if that is near.
    is_compaction_near: bool = False  # True if unread changes of a captured table may soon go.
    is_late: bool = False  # True if a running consumer has unread records older than LATE_MS.

    @property
    def loss(self) -> Reason | None:
        """Why the group can't continue at its offset, if it can't."""
        source = Source(self.partition, range(self.start, self.end))
        verdict = check(Position(self.committed), source)
        return verdict.reason if isinstance(verdict, Loss) else None

    @property
    def lag(self) -> int:
        return self.end - self.committed - self.finished


@dataclass(kw_only=True, slots=True)
class Queue:
    """A share group, or the consumer group of ordered workers, as of `now_ms`."""

    group: str
    now_ms: int
    topics: Collection[str] = ()
    configs: Mapping[str, str] = field(default_factory=dict)
    wants_letters: bool = True  # False if the group has set an empty dead-letter topic.
    topic_problem: DeadLetterProblem | None = None
    letter_count: int = 0  # Dead letters that were neither retried nor dismissed.
    is_count_complete: bool = True
    letter_exception: str = ""  # The last exception among the counted letters.
    deleted_letter_count: int = 0  # Open letters that were deleted from their topic.
    # The jobs in each topic that no worker reads, and the age of the oldest.
    unattended: Counter[str] = field(default_factory=Counter)
    unattended_ms: int = 0
    # How long ago a worker should have moved the first delayed job.
    overdue_ms: int = 0
    later_count: int = 0
    # The oldest waiting job that was put off more than once, and how long ago it was first due.
    put_off_job: tuple[TopicPartition, int] | None = None
    put_off_ms: int = 0
    retention_risks: Sequence[RetentionRisk] = ()
    # The unfinished offsets that were deleted from those topics.
    deleted: Counter[str] = field(default_factory=Counter)
    # The offset and the problem of each record that holds up an ordered worker's partition.
    # The record with the most failures comes first.
    holdups: Mapping[TopicPartition, tuple[int, str]] = field(default_factory=dict)
    # The offset and the due time of each record for which such a partition waits on purpose.
    due_records: Mapping[TopicPartition, tuple[int, int]] = field(default_factory=dict)
    is_ordered: bool = False
    # What the ordered workers that run say about their other partitions.
    presences: Mapping[TopicPartition, Presence] = field(default_factory=dict)
    ordered_ms: int = 0  # The age of their oldest due record.
    subscribed: Collection[str] = ()  # The topics that the members of a share group read.
    work: Sequence[GroupWork] = ()  # By the brokers that report it.


class DeletedQueue(NamedTuple):
    """What is left of a queue whose group was deleted. `configs` are the names of its own ones."""

    group: str
    topics: Sequence[str]
    position_group: str | None
    configs: Sequence[str]


class OpenTransaction(NamedTuple):
    """An open transaction, named by its transactional id or, if it hangs, by its partition."""

    name: str  # The partition, or the transactional id.
    age_ms: int
    start_offset: int = -1
    is_known: bool = True  # False if its coordinator does not know it, and so will never end it.


class BadBatch(NamedTuple):
    """A batch with a correct CRC and malformed records. It ends where such batches in a row end."""

    start_offset: int
    end_offset: int
    problem: str
    follows_records: bool = False  # True if the group has readable records to process before it.


class Clock(NamedTuple):
    """How far the clock of a node is ahead of this machine's."""

    node: str
    ahead_ms: int


class Damage(NamedTuple):
    """Something wrong with the files of a node. `others` are the alternatives to `command`."""

    text: str
    meaning: str
    command: str = ""
    when: str = ""
    path: str = ""
    is_problem: bool = True
    is_cause: bool = False
    others: tuple[Fix, ...] = ()


class Scrubs(NamedTuple):
    """What each broker has checked and repaired, as of `now_ms`."""

    reports: Mapping[int, ScrubReport]
    now_ms: int


class SetAside(NamedTuple):
    """What a broker has set aside.

    `host` is empty for this machine. `options` tell a command where the cluster is.
    """

    broker: int
    host: str
    report: AsideReport
    options: tuple[str, ...] = ()


@dataclass(kw_only=True, slots=True)
class Facts:
    """Everything that is known. `asked` has the addresses of the bootstrap servers."""

    is_raftlog: bool = True
    cluster_id: str | None = None
    asked: Sequence[str] = ()
    brokers: Mapping[int, Broker] | None = None
    # The machine of each broker that names one.
    machines: Mapping[int, str] = field(default_factory=dict)
    partitions: Sequence[Partition] | None = None
    quorum: Quorum | None = None
    voting: frozenset[int] = frozenset()  # The quorum hears these, but their brokers do not answer.
    broker_settings: Mapping[int, Mapping[str, Setting]] | None = None
    topic_settings: Mapping[str, Mapping[str, Setting]] | None = None
    directories: Sequence[Directory] | None = None
    health: Mapping[int, HealthReport] | None = None  # By the brokers that report it.
    # Only where retention is by time.
    future_records: Mapping[TopicPartition, FutureRecords] | None = None
    readings: Sequence[Reading] | None = None
    # The jobs' positions that `readings` leaves out. Empty unless advice may delete records.
    job_readings: Sequence[Reading] | None = None
    # The offsets of groups, with or without members, that are beyond the end of their partition.
    beyond_end: Sequence[Reading] | None = None
    # By the partition and the committed offset that stands at it.
    bad_batches: Mapping[tuple[TopicPartition, int], BadBatch] | None = None
    # The growing backlog of each consumer group without members, in records.
    backlogs: Mapping[str, int] | None = None
    # When each group has rebalanced lately, oldest first. See `rebalances_of`.
    rebalances: Mapping[str, Sequence[int]] | None = None
    clocks: Sequence[Clock] | None = None
    # By the brokers that compare their clocks.
    clock_reports: Mapping[int, ClockReport] | None = None
    transactions: Sequence[OpenTransaction] | None = None
    jobs: Sequence[JobStatus] | None = None
    unreported_jobs: Sequence[JobStatus] = ()  # Those without a readable report.
    denials: Sequence[Acl] = ()  # Empty unless a job lacks a right.
    gaps: Sequence[Gap] = ()
    captured: Mapping[str, CapturedTopic] = field(default_factory=dict)
    groups: Mapping[str, Role] = field(default_factory=dict)
    queues: Sequence[Queue] | None = None
    deleted_queues: Sequence[DeletedQueue] | None = None
    damages: Sequence[Damage] | None = None
    scrubs: Scrubs | None = None
    notes: list[str] = field(default_factory=list)  # How much of a node's files was read.
    set_aside: Sequence[SetAside] | None = None
    # By the brokers that answer. None for one without an archive.
    archives: Mapping[int, ArchiveReport | None] | None = None
    # These brokers could not confirm the archive just now.
    failed_stores: Mapping[int, ArchiveAnswer] | None = None
    stored_archive_url: str = ""  # From the files of a node.
    # The ACLs that apply to the registry's topic. Empty if it is missing, or ACLs are not used.
    schema_acls: Sequence[Acl] | None = None
    address_damages: Sequence[Damage] = ()  # Faults in the addresses and certificates of nodes.
    unknown: dict[str, str] = field(default_factory=dict)  # Why a part is None.

    @property
    def live(self) -> set[int]:
        return {node for node, broker in (self.brokers or {}).items() if not broker.is_fenced}

    @property
    def cut_off(self) -> set[int]:
        return {node for node, broker in (self.brokers or {}).items() if broker.is_cut_off}

    @property
    def unlisted(self) -> dict[int, ListenerReport]:
        """The registered brokers that lack the listener which this client uses."""
        return {
            each.node: each
            for each in self._other_listeners
            if each.node not in (self.brokers or {})
        }

    @property
    def mismatched(self) -> dict[int, ListenerReport]:
        """The fenced brokers whose listeners do not let them replicate with the others."""
        return {
            each.node: each
            for each in self._other_listeners
            if each.is_mismatched and each.is_fenced
        }

    @property
    def _other_listeners(self) -> list[ListenerReport]:
        reports = (report for node, report in (self.health or {}).items() if node in self.live)
        return [each for report in reports for each in report.other_listeners]

    @property
    def faults(self) -> list[NodeFault]:
        """The faults of the brokers that run. The metadata keeps those of stopped ones, too."""
        health = self.health or {}
        listening = {node for node, broker in (self.brokers or {}).items() if broker.is_listening}
        running = self.live | listening | health.keys()
        return [fault for fault in faults_in(health) if fault.node in running]

    def faulty(self, *kinds: str) -> set[int]:
        """Return the running brokers that have a fault of one of these kinds."""
        return {fault.node for fault in self.faults if fault.kind in kinds}

    def machine_of(self, node: int) -> str | int:
        """Return the name of a broker's machine.

        A broker that names no machine counts as a machine of its own. Then this returns its id.
        """
        return self.machines.get(node, node)

    def machine_count(self, nodes: Iterable[int]) -> int:
        """Return the number of machines on which these brokers run.

        A partition can have that many replicas on them.
        """
        return len(set(map(self.machine_of, nodes)))

    def topic_setting(self, topic: str, name: str) -> str | None:
        found = (self.topic_settings or {}).get(topic, {}).get(name)
        return None if found is None else found.value

    def kind_of(self, group: str) -> str:
        return self.groups[group].kind if group in self.groups else "consumer"

    def is_tiered(self, topic: str) -> bool:
        return self.topic_setting(topic, "remote.storage.enable") == "true"
