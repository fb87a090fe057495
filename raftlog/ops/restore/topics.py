"""PURE. Chooses the topics of a restore.

These are the topics of the restore point, those that were created after it, and deleted ones on
request. Internal topics and schema topics are restored even if --topic does not name them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Final

from raftlog.base.config.node import Settings
from raftlog.base.ids import (
    INTERNAL_TOPICS,
    REMOTE_METADATA_TOPIC,
    REPLICATION_MAX,
    TopicId,
    TopicName,
    format_uuid,
)
from raftlog.base.text.display import counted
from raftlog.base.text.names import quoted_with_hint
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.node.broker.cluster.own_topics import OWN_TOPICS
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.core.archive.state import DeletedTopic, is_topic_name
from raftlog.node.core.metadata.chosen_settings import DEFAULT_FACTOR
from raftlog.node.core.metadata.entities import Topic
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.ops.restore.metadata import NewTopic
from raftlog.ops.restore.restore_points import At

FOR_EVER: Final = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}
PARTITIONS_MAX: Final = 100_000  # A folder with a higher number is not that of a partition.


@dataclass(frozen=True, kw_only=True)
class Selection:
    """What a restore is asked for.

    `topics` are names or patterns; without any, all topics are restored.
    """

    topics: Sequence[str] = ()
    deleted: Sequence[str] = ()  # The names or ids of deleted topics.
    at: At = None
    # Without `at`: the topics end at the restore point, although the metadata is the newest.
    cuts: bool = False
    downloads_all: bool = False  # Also the records of tiered topics.
    # The contents of remote segments are checked, too, and so are all restore points.
    verifies: bool = False

    def has(self, name: TopicName) -> bool:
        return not self.topics or any(fnmatchcase(name, pattern) for pattern in self.topics)


@dataclass(slots=True)
class Chosen:
    """The topics of the new cluster, without `__remote_log_metadata`."""

    topics: dict[TopicName, NewTopic] = field(default_factory=dict)
    undeleted: set[TopicName] = field(default_factory=set)
    epoch_max: int = 0
    notices: list[str] = field(default_factory=list)

    def twins(self) -> tuple[TopicName, TopicName] | None:
        """Return two topics whose names differ only in case.

        On a disk that ignores case, their logs would have one directory.
        """
        first: dict[str, TopicName] = {}
        for name in self.topics:
            other = first.setdefault(name.lower(), name)
            if other != name:
                return other, name
        return None

    def add(self, topic: Topic, configs: Mapping[str, str]) -> None:
        partitions = [topic.partitions[index] for index in sorted(topic.partitions)]
        self.topics[topic.name] = NewTopic(
            topic.name,
            topic.topic_id,
            tuple(len(each.target_replicas) for each in partitions),
            configs,
        )
        self.epoch_max = max(self.epoch_max, *(each.leader_epoch for each in partitions))


def own_topic(
    name: TopicName, topic_id: TopicId, settings: Settings, *, node_count: int
) -> NewTopic:
    """Return an internal topic as a broker creates it."""
    wanted = OWN_TOPICS[name](settings)
    factor = min(wanted.replication_factor, node_count)
    configs = wanted.configs(name, replica_count=factor)
    return NewTopic(name, topic_id, (factor,) * wanted.partition_count, configs)


def choose_topics(
    image: MetadataImage,
    deleted: Sequence[DeletedTopic],
    unnoted: Iterable[ArchiveName],
    selection: Selection,
    settings: Settings,
    *,
    schemas: Collection[TopicName],
    node_count: int,
    earlier: MetadataImage | None = None,
) -> Chosen:
    """Return the topics of the new cluster.

    `image` is the newest metadata, and `earlier` is the metadata of the restore point. `unnoted`
    are the partitions that have objects in the archive, and no note of a deletion.

    Raises InvalidArgument for a topic that the archive lacks.
    """
    chosen = Chosen()
    for name, topic in sorted(image.topics.items()):
        if topic.partitions:
            chosen.add(topic, image.topic_configs(name))
    if earlier is not None:
        _undo_deletions(chosen, earlier, image)
    _add_unknown(chosen, unnoted, settings, schemas=schemas, node_count=node_count)
    chosen.topics.pop(REMOTE_METADATA_TOPIC, None)

    _add_deleted(chosen, selection.deleted, deleted, earlier)
    _refuse_unmatched(chosen, selection.topics, deleted)
    _keep_selected(chosen, selection, schemas)

    if twins := chosen.twins():
        chosen.notices.append(
            f"the topics {' and '.join(twins)} need disks that tell upper from lower case, "
            "unlike most on Windows and macOS"
        )
    return chosen


def _add_deleted(
    chosen: Chosen,
    wanted: Sequence[str],
    deleted: Sequence[DeletedTopic],
    earlier: MetadataImage | None,
) -> None:
    """Add the topics that --deleted names by their name or id."""
    for text in wanted:
        matching = (
            each for each in deleted if text in (each.topic.name, format_uuid(each.topic.topic_id))
        )
        note = next(matching, None)
        if note is None:
            raise InvalidArgument(
                "the archive has no deleted topic "
                f"{quoted_with_hint(text, [each.topic.name for each in deleted])}"
            )
        name = note.topic.name
        if name in chosen.topics and chosen.topics[name].topic_id != note.topic.topic_id:
            chosen.notices.append(
                f"the deleted topic {name} takes the place of the later one with that name, "
                "which stays in the archive"
            )
        # A topic that existed at the restore point is already chosen, and is restored like any
        # other.
        if earlier is None or note.topic.topic_id not in earlier.topic_names:
            chosen.add(note.topic, note.configs)
            chosen.undeleted.add(name)


def _refuse_unmatched(
    chosen: Chosen, patterns: Sequence[str], deleted: Sequence[DeletedTopic]
) -> None:
    """Raise InvalidArgument for a pattern of --topic that matches no topic."""
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in chosen.topics):
            hint = (
                f"; add --deleted {pattern} for the deleted one"
                if any(each.topic.name == pattern for each in deleted)
                else ""
            )
            raise InvalidArgument(
                f"the archive has no topic {quoted_with_hint(pattern, list(chosen.topics))}{hint}"
            )


def _keep_selected(chosen: Chosen, selection: Selection, schemas: Collection[TopicName]) -> None:
    """Remove the topics that --topic leaves out."""
    always = {*INTERNAL_TOPICS, *schemas, *chosen.undeleted}
    left_out = [name for name in chosen.topics if name not in always and not selection.has(name)]
    if left_out:
        chosen.notices.append(
            f"--topic leaves out {counted(len(left_out), 'topic')}. "
            "Their records stay in the archive"
        )
    for name in left_out:
        del chosen.topics[name]


def _undo_deletions(chosen: Chosen, earlier: MetadataImage, image: MetadataImage) -> None:
    """Add the topics that were deleted after the restore point.

    The groups of the restore point may still have to read them.
    """
    for name, topic in sorted(earlier.topics.items()):
        if (
            topic.partitions
            and topic.topic_id not in image.topic_names
            and name != REMOTE_METADATA_TOPIC
        ):
            replaced = ", in place of the later one with that name" if name in chosen.topics else ""
            chosen.notices.append(
                f"{name} was deleted after the restore point, so it is restored{replaced}"
            )
            chosen.add(topic, earlier.topic_configs(name))


def untiered(topic: NewTopic) -> NewTopic:
    """Return a topic for a cluster that has no archive."""
    configs = {
        name: value
        for name, value in topic.configs.items()
        if not name.startswith(("remote.", "local.retention."))
    }
    return topic._replace(configs=configs)


def _add_unknown(
    chosen: Chosen,
    names: Iterable[ArchiveName],
    settings: Settings,
    *,
    schemas: Collection[TopicName],
    node_count: int,
) -> None:
    """Add the topics and partitions that have objects, but are newer than the metadata."""
    counts: dict[tuple[TopicName, TopicId], int] = {}
    for name in names:
        if (
            name.partition < PARTITIONS_MAX
            and name.topic != REMOTE_METADATA_TOPIC
            and is_topic_name(name.topic)
        ):
            key = (name.topic, name.topic_id)
            counts[key] = max(counts.get(key, 0), name.partition + 1)

    for (topic, topic_id), count in sorted(counts.items()):
        known = chosen.topics.get(topic)
        if known is not None and known.topic_id != topic_id:
            chosen.notices.append(
                f"the archive has records of another topic {topic}, "
                f"with the id {format_uuid(topic_id)}. They are left out"
            )
            continue
        if known is None and topic in OWN_TOPICS:
            known = own_topic(topic, topic_id, settings, node_count=node_count)
        elif known is None:
            # Its configs are unknown, so choose some that delete nothing that is needed.
            configs = {"cleanup.policy": "compact"} if topic in schemas else FOR_EVER
            is_chosen = DEFAULT_FACTOR in settings.given
            factor = settings.default_replication_factor if is_chosen else REPLICATION_MAX
            known = NewTopic(topic, topic_id, (min(factor, node_count),) * count, configs)
            chosen.notices.append(
                f"{topic} is newer than the archived metadata: check its partitions and configs. "
                "It keeps its records for ever"
            )
        elif count > len(known.factors):
            chosen.notices.append(
                f"{topic} got partitions after the archived metadata. It has {count} now, "
                "and may have had more"
            )
        # Added partitions get the replication factor of the first one.
        added = known.factors[:1] * (count - len(known.factors))
        chosen.topics[topic] = known._replace(factors=known.factors + added)
