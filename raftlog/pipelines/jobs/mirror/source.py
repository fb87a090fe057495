"""The topics of a source cluster, with their configs and offsets."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.base import dead_letters
from raftlog.base.config.successors import TIME_DIFFERENCE, TIME_LIMITS, with_successors
from raftlog.base.ids import (
    BROKERS_TOPICS,
    CAPTURE_TOPIC_PREFIX,
    MIRROR_CONFIGS,
    MIRROR_POSITIONS_PREFIX,
    MIRROR_RETENTION_CONFIG,
    MIRROR_SOURCE_CONFIG,
    MIRROR_STOP_CONFIG,
    NO_UUID,
    Offset,
    TopicId,
    TopicName,
    TopicPartition,
)
from raftlog.clients.admin.queries.configs import (
    SOURCES,
    TOPIC,
    TOPIC_SOURCE,
    Resource,
    describe_several,
)
from raftlog.clients.admin.queries.offsets import OffsetAt, list_offsets
from raftlog.clients.admin.queries.transactions import open_transactions, owners_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized
from raftlog.clients.connection.lookups import EARLIEST, LATEST
from raftlog.clients.records.captured.definitions import is_definitions_topic, places_of
from raftlog.clients.records.captured.erasure import cut_period_ms_of
from raftlog.clients.records.identity import Move, Origin, moves_in
from raftlog.node.core.controller.first_epochs import follows_restore
from raftlog.pipelines.job_state.positions import Retention
from raftlog.pipelines.jobs.runtime.failures import explained
from raftlog.pipelines.jobs.runtime.work import PossibleLoss

from .losses import Stop

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields


# These configs say what happens to records. The target gets their values even if they are defaults
# of the source's brokers: its own defaults could delete records that the source keeps.
RECORD_CONFIGS: Final = (
    "cleanup.policy",
    "retention.ms",
    "retention.bytes",
    "delete.retention.ms",
    "min.compaction.lag.ms",
    "max.compaction.lag.ms",
    "max.message.bytes",
    "message.timestamp.type",
    *TIME_LIMITS,
    TIME_DIFFERENCE,
    "compression.type",
)
# These only tune a topic, so they are copied only if the topic sets them itself.
TUNING_CONFIGS: Final = ("segment.bytes", "segment.ms", "min.cleanable.dirty.ratio")
# Without this, a dead-letter topic takes no letters after its promotion. Kafka has it since 4.4.
TAKES_LETTERS: Final = dead_letters.ENABLE
MIN_ISR: Final = "min.insync.replicas"
# Captures and mirrors with new offsets store their positions in these topics.
STATE_PREFIXES: Final = (CAPTURE_TOPIC_PREFIX, MIRROR_POSITIONS_PREFIX)


@dataclass(frozen=True, kw_only=True)
class SourceTopic:
    """A topic of the source. `configs` are those that its copy needs."""

    cluster_id: str
    name: TopicName
    topic_id: TopicId  # NO_UUID before Kafka 2.8.
    partition_count: int
    configs: Mapping[str, str]
    replica_count: int = 1
    min_isr: int = 1
    mirrored_from: Origin | None = None  # Set if the topic is itself a mirror.
    stop: Stop | None = None  # Set if that mirror has stopped.
    moves: Sequence[Move] = ()  # The topics that it continues, oldest first.
    stored_retention: str = ""  # Its `mirror.retention`: see target_configs.py.
    may_be_restored: bool = False

    @property
    def origin(self) -> Origin:
        return Origin(self.cluster_id, self.name, self.topic_id.hex)

    def continues(self, stored: Origin) -> bool:
        """True if it is the stored topic, or its restore, or its mirror at the same offsets."""
        return any(each.is_same(stored) for each in (self.origin, *(m.origin for m in self.moves)))

    @property
    def is_of_edge(self) -> bool:
        """True if it mirrors a topic that is itself still a mirror, under another name."""
        if self.mirrored_from is None or len(self.moves) < 2:
            return False
        edge = self.moves[-2]
        return edge.ends is None and edge.origin.topic != self.mirrored_from.topic

    @property
    def partitions(self) -> list[TopicPartition]:
        return [TopicPartition(self.name, number) for number in range(self.partition_count)]

    @property
    def compacts(self) -> bool:
        return "compact" in self.configs.get("cleanup.policy", "")

    @property
    def retention(self) -> Retention:
        """Jobs' topics have no tombstones. Their `delete.retention.ms` only removes markers."""
        retention = Retention.of(self.configs)
        is_of_job = self.name.startswith(STATE_PREFIXES) or is_definitions_topic(self.name)
        return retention._replace(deletes_ms=None) if is_of_job else retention

    @property
    def cut_period_ms(self) -> int | None:
        """How long records stay after a TRUNCATE, if it has the name and configs of a table."""
        return cut_period_ms_of(self.configs) if places_of(self.name) else None

    def partitions_to_repeat(self, stop: Stop) -> list[int]:
        """Return what an accepted divergence copies again. Compaction may hide a difference."""
        return list(range(self.partition_count)) if self.compacts else stop.partitions

    @property
    def is_purged(self) -> bool:
        """True for a repartition topic of Kafka Streams, which deletes only processed records."""
        limits = {self.configs.get(key) for key in ("retention.ms", "retention.bytes")}
        return self.name.endswith("-repartition") and limits <= {"-1", str(2**63 - 1)}


class Bounds(NamedTuple):
    """The offsets of a partition. Committed records end at `stable_end`."""

    start: Offset
    stable_end: Offset
    end: Offset


def cluster_id_of(brokers: Brokers) -> str:
    """Return the cluster's id, or "" if it has none. Raises ClientError."""
    return str(brokers.retry(lambda: brokers.metadata(())).cluster_id or "")


def describe_topics(
    brokers: Brokers, is_wanted: Callable[[TopicName], bool]
) -> dict[TopicName, SourceTopic | ClientError]:
    """Return the wanted topics, or the error of each. Raises ClientError."""
    metadata = brokers.retry(brokers.metadata)
    wanted = {
        topic.name: topic
        for topic in metadata.topics
        if topic.partitions and topic.name not in BROKERS_TOPICS and is_wanted(topic.name)
    }
    names = (*RECORD_CONFIGS, *TUNING_CONFIGS, *MIRROR_CONFIGS, MIN_ISR, TAKES_LETTERS)
    found: dict[TopicName, SourceTopic | ClientError] = {}
    for name, configs in topic_configs(brokers, wanted, names).items():
        if isinstance(configs, ClientError):
            found[name] = configs
            continue
        needed = {
            key: config.value
            for key, config in configs.items()
            if key in RECORD_CONFIGS or (config.is_own and key in (*TUNING_CONFIGS, TAKES_LETTERS))
        }
        values = values_of(configs)
        moves = moves_in(values)
        found[name] = SourceTopic(
            cluster_id=metadata.cluster_id or "",
            name=name,
            topic_id=wanted[name].topic_id or NO_UUID,
            partition_count=len(wanted[name].partitions),
            configs=with_successors(needed),
            replica_count=replica_count(wanted[name]),
            min_isr=int(values.get(MIN_ISR, 1)),
            mirrored_from=moves[-1].origin if values.get(MIRROR_SOURCE_CONFIG) else None,
            moves=moves,
            stored_retention=values.get(MIRROR_RETENTION_CONFIG, ""),
            # A restore skips leader epochs, and leaves no other trace of the lost cluster.
            may_be_restored=follows_restore(wanted[name].partitions[0].leader_epoch),
            stop=Stop.parse(values.get(MIRROR_STOP_CONFIG)),
        )
    return found


def replica_count(topic: Fields) -> int:
    """Return the replication factor in a topic's metadata. A partition that moves has more."""
    return min(len(partition.replica_nodes) for partition in topic.partitions)


class Config(NamedTuple):
    """The value of a topic config. It `is_own` unless it is a default."""

    value: str
    is_own: bool


def values_of(configs: Mapping[str, Config]) -> dict[str, str]:
    return {key: config.value for key, config in configs.items()}


def topic_configs(
    brokers: Brokers, topics: Collection[TopicName], names: Sequence[str] | None
) -> dict[TopicName, dict[str, Config] | ClientError]:
    """Return those of these configs that have a value, for each topic. Raises ClientError."""
    if not topics:
        return {}
    resources = [Resource(TOPIC, topic) for topic in sorted(topics)]
    found: dict[TopicName, dict[str, Config] | ClientError] = {}
    for resource, configs in describe_several(
        brokers, resources, names, with_synonyms=False
    ).items():
        if isinstance(configs, NotAuthorized):
            problem = f"the user lacks DescribeConfigs on the topic {resource.name}"
            found[resource.name] = NotAuthorized(configs.code, problem)
        elif isinstance(configs, ClientError):
            found[resource.name] = configs
        else:
            found[resource.name] = {
                config.name: Config(config.value, SOURCES.get(config.config_source) == TOPIC_SOURCE)
                for config in configs
                if config.value is not None
            }
    return found


def bounds_in(
    brokers: Brokers, partitions: Collection[TopicPartition], *, retry_s: float = 0
) -> dict[TopicPartition, Bounds | ClientError]:
    """Return the offsets of each partition, or its error. Raises ClientError."""
    if not partitions:
        return {}
    leaders = brokers.leaders({key.topic for key in partitions})
    offsets: dict[TopicPartition, list[Offset]] = {key: [] for key in partitions}
    errors: dict[TopicPartition, ClientError] = {}
    # The offsets only grow, so this order gives start <= end even in a busy partition.
    for time_ms, is_committed in ((EARLIEST, False), (LATEST, True), (LATEST, False)):
        times = {key: time_ms for key in partitions if key not in errors}
        answers = list_offsets(
            brokers, times, leaders=leaders, retry_s=retry_s, is_committed=is_committed
        )
        for key, answer in answers.items():
            if isinstance(answer, OffsetAt):
                offsets[key].append(answer.offset)
            else:
                errors[key] = answer
    return {key: errors.get(key) or Bounds(*offsets[key]) for key in partitions}


def name_open_transaction(brokers: Brokers, key: TopicPartition) -> str:
    """Describe the oldest open transaction of a partition, as far as the user may see it."""
    try:
        found = open_transactions(brokers, [key])[key]
        if isinstance(found, ClientError) or not found:
            return "a transaction"
        oldest = min(found, key=lambda each: each.start_offset)
        owner = owners_of(brokers, [oldest]).get(oldest)
    except ClientError:
        return "a transaction"
    return f"the transaction of {owner or f'producer {oldest.producer_id}'}"


def or_raise[T](outcome: T | ClientError) -> T:
    """Return the result for one topic or partition, or raise its error."""
    if isinstance(outcome, ClientError):
        raise outcome
    return outcome


@contextmanager
def asking(cluster: str) -> Iterator[None]:
    """Prefix the message of a ClientError with `cluster`, unless it is a PossibleLoss."""
    try:
        yield
    except ClientError as error:
        if not isinstance(error, PossibleLoss):
            error.args = (f"{cluster}: {error.args[-1]}",)
            explained(error, side=cluster)
        raise
