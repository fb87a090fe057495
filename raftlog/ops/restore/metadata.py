"""PURE. Builds the first metadata of a restored cluster: the archived metadata, on new brokers.

The archive lacks the last decisions of the lost cluster, but clients may have seen them. So the new
cluster skips all leader epochs and producer ids that the lost one may have used.

No partition has a leader at first. The controller elects one when all replicas of the partition
have reported their logs, which are equal.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftlog.base.errors import StoreError
from raftlog.base.ids import (
    AUTO_REPLICATION,
    DIRECTORY_UNASSIGNED,
    EPOCH_MAX,
    METADATA_TOPIC,
    MIRROR_POSITIONS_PREFIX,
    MIRROR_STOP_CONFIG,
    NO_BROKER_EPOCH,
    NO_NODE,
    LeaderEpoch,
    NodeId,
    ProducerId,
    TopicId,
    TopicName,
)
from raftlog.base.text.display import counted
from raftlog.node.core.archive.state import is_archived
from raftlog.node.core.controller.recovery import EPOCHS_SKIPPED
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.configs import UNCHOSEN
from raftlog.node.core.metadata.entities import EMPTY
from raftlog.node.core.metadata.features import ELR_FEATURE, MIN_ISR_CONFIG
from raftlog.node.core.metadata.image import NOTHING, MetadataImage
from raftlog.node.quorum.repair.recovery import PRODUCER_IDS_SKIPPED

PRODUCER_ID_MAX: Final = 2**62
# Two, because the lost cluster may itself have skipped one gap in a recovery of its quorum.
GAPS_PER_GENERATION: Final = 2
# These configs apply only to the former brokers.
DROPPED_CONFIGS: Final = frozenset(
    {
        "leader.replication.throttled.replicas",
        "follower.replication.throttled.replicas",
        "leader.replication.throttled.rate",
        "follower.replication.throttled.rate",
        "replica.alter.log.dirs.io.max.bytes.per.second",
        "cordoned.log.dirs",
    }
)


class NewTopic(NamedTuple):
    """A topic of the new cluster. `factors` has the number of replicas that each partition had."""

    name: TopicName
    topic_id: TopicId
    factors: tuple[int, ...]
    configs: Mapping[str, str]


class Numbers(NamedTuple):
    """The leader epoch of all partitions, and the next producer id."""

    leader_epoch: LeaderEpoch
    producer_id: ProducerId


def numbers_after(
    epoch_max: LeaderEpoch, next_producer_id: ProducerId, *, generations: int
) -> Numbers:
    """Return a leader epoch and a producer id that no earlier owner of the archive has used.

    Gaps are skipped for each owner since the state was written, because a cluster from an earlier
    restore may have run without archiving anything. Raises StoreError if a number would overflow.
    """
    gaps = GAPS_PER_GENERATION * generations
    leader_epoch = (round(epoch_max / EPOCHS_SKIPPED) + gaps) * EPOCHS_SKIPPED
    if leader_epoch + EPOCHS_SKIPPED > EPOCH_MAX:
        raise StoreError(
            f"the archive has the leader epoch {epoch_max}, "
            "so a restored cluster would run out of epochs"
        )
    if next_producer_id > PRODUCER_ID_MAX:
        raise StoreError(
            f"the archive has the producer id {next_producer_id}, "
            "so a restored cluster would run out of ids"
        )
    return Numbers(leader_epoch, next_producer_id + gaps * PRODUCER_IDS_SKIPPED)


def place(
    topics: Iterable[NewTopic], nodes: Sequence[NodeId]
) -> dict[TopicName, list[tuple[NodeId, ...]]]:
    """Return the replicas of each partition.

    Leaders are assigned round-robin, and the followers of a leader change with each round.
    """
    placed: dict[TopicName, list[tuple[NodeId, ...]]] = {}
    count = 0
    for topic in topics:
        for factor in topic.factors:
            round_number, turn = divmod(count, len(nodes))
            others = [*nodes[turn + 1 :], *nodes[:turn]]
            followers = (
                others[(round_number + number) % len(others)]
                for number in range(min(factor, len(nodes)) - 1)
            )
            placed.setdefault(topic.name, []).append((nodes[turn], *followers))
            count += 1
    return placed


def notices_of(image: MetadataImage, topics: Sequence[NewTopic], node_count: int) -> Iterator[str]:
    """Yield notices about replication factors, and about configs that are lowered or dropped."""
    if fewer := sum(max(topic.factors) > node_count for topic in topics):
        yield (
            f"the replication factor of {counted(fewer, 'topic')} is lowered to {node_count}, "
            "the number of nodes; internal topics count, too"
        )
    common = image.configs.get((r.RESOURCE_BROKER, ""), EMPTY)
    if any(
        _fitted(configs, node_count).get(MIN_ISR_CONFIG) != configs.get(MIN_ISR_CONFIG)
        for configs in (common, *(topic.configs for topic in topics))
    ):
        yield f"{MIN_ISR_CONFIG} is lowered to {node_count} where it was higher"

    single = sum(min(topic.factors) == 1 and not topic.name.startswith("__") for topic in topics)
    if single and node_count > 1:
        yield (
            f"the replication factor of {counted(single, 'topic')} stays 1; "
            "`raftlog topics reassign` changes it"
        )

    dropped: set[str] = set()
    for (kind, node), configs in image.configs.items():
        if kind == r.RESOURCE_BROKER and node:
            dropped.update(configs)
    if dropped:
        yield f"configs of single brokers are dropped: {', '.join(sorted(dropped))}"


def _fitted(configs: Mapping[str, str], node_count: int) -> dict[str, str]:
    """Return the configs without DROPPED_CONFIGS, and with a minimum ISR that can be reached."""
    fitted = {name: value for name, value in configs.items() if name not in DROPPED_CONFIGS}
    min_isr = fitted.get(MIN_ISR_CONFIG, "").strip()
    if min_isr.isdecimal() and int(min_isr) > node_count:
        fitted[MIN_ISR_CONFIG] = str(node_count)
        if fitted.get(AUTO_REPLICATION) == UNCHOSEN[AUTO_REPLICATION]:
            del fitted[AUTO_REPLICATION]  # So that the minimum rises again with the machines.
    return fitted


def stopping_mirrors(topic: NewTopic, *, cluster_id: str) -> NewTopic:
    """Return the topic, with a stop if it has the positions of mirrors.

    See pipelines/jobs/mirror/losses.py.

    The positions are those of the restore point. So a mirror would silently copy the records again
    that the restore has kept from after the restore point.
    """
    if not topic.name.startswith(MIRROR_POSITIONS_PREFIX):
        return topic
    stop = (
        f"1 restored 0 the target {cluster_id} was restored without a cut, so it may have records "
        "from after the mirror's positions. A restore without --keep-later continues exactly"
    )
    return topic._replace(configs={**topic.configs, MIRROR_STOP_CONFIG: stop})


def first_records(
    image: MetadataImage,
    topics: Iterable[NewTopic],
    placed: Mapping[TopicName, Sequence[tuple[NodeId, ...]]],
    numbers: Numbers,
    *,
    node_count: int,
) -> Iterator[r.MetadataRecord]:
    """Yield the first records of the metadata log.

    The features, users, ACLs, quotas, tokens and cluster-wide configs come from `image`. Its topics
    are replaced by `topics`, and its nodes are left out.
    """
    yield from replace(
        image,
        brokers=EMPTY,
        controllers=EMPTY,
        topics=NOTHING,
        configs=EMPTY,
        producer_ids=None,
        transaction=None,
    ).snapshot_records()
    yield r.ProducerIdsRecord(
        broker_id=NO_NODE, broker_epoch=NO_BROKER_EPOCH, next_producer_id=numbers.producer_id
    )

    for (kind, resource), configs in image.configs.items():
        is_single_broker = kind == r.RESOURCE_BROKER and bool(resource)
        # The metadata topic has the first leader epochs. See node/core/metadata/first_epochs.py.
        is_of_topic = kind == r.RESOURCE_TOPIC and resource != METADATA_TOPIC
        if not is_of_topic and not is_single_broker:
            # A state should have only broker configs that may be archived. Drop any others.
            kept = {
                name: value
                for name, value in configs.items()
                if kind != r.RESOURCE_BROKER or is_archived(name)
            }
            yield from _config_records(kind, resource, _fitted(kept, node_count))

    has_elr = bool(image.features.get(ELR_FEATURE))
    for topic in topics:
        yield r.TopicRecord(name=topic.name, topic_id=topic.topic_id)
        yield from _config_records(r.RESOURCE_TOPIC, topic.name, _fitted(topic.configs, node_count))
        for index, replicas in enumerate(placed[topic.name]):
            yield r.PartitionRecord(
                partition_id=index,
                topic_id=topic.topic_id,
                replicas=replicas,
                isr=() if has_elr else replicas,
                leader=NO_NODE,
                leader_epoch=numbers.leader_epoch,
                partition_epoch=0,
                directories=(DIRECTORY_UNASSIGNED,) * len(replicas),
                last_known_elr=replicas if has_elr else None,
            )


def _config_records(
    kind: int, resource: str, configs: Mapping[str, str]
) -> Iterator[r.ConfigRecord]:
    return (
        r.ConfigRecord(resource_type=kind, resource_name=resource, name=name, value=value)
        for name, value in configs.items()
    )
