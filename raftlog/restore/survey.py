"""Reads what an archive has. It changes nothing in the store, and can be repeated: then only new objects are read."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, TypeVar

from raftlog.broker.tiering.led import is_excluded
from raftlog.client.progress import OnProgress, Progress
from raftlog.config.node import KEYS, Settings
from raftlog.config.topic import TopicConfig
from raftlog.core.metadata.entities import EMPTY
from raftlog.core.tiering import copies
from raftlog.core.tiering.owners import ALL_BROKERS
from raftlog.core.tiering.segments import RemoteName
from raftlog.core.tiering.state import DeletedTopic, State
from raftlog.environment import ObjectStore
from raftlog.ids import INTERNAL_TOPICS, TopicName
from raftlog.restore.downloads import Downloads
from raftlog.restore.partitions import Kind, RestoredPartition, choose
from raftlog.restore.segments import Retention, SegmentReader
from raftlog.restore.topics import TIERED, Chosen, Selection, choose_topics
from raftlog.storage.archived_cluster import note_keys, read_deleted, read_state, read_takes
from raftlog.storage.archived_copies import read_progress
from raftlog.text.display import counted, iso_time

MANIFESTS_AT_ONCE: Final = 64
PARTITIONS_AT_ONCE: Final = 12  # Each may hold some MiB of its copy.
OBJECTS_PER_REPORT: Final = 1000
REPORTS_MAX: Final = 500  # Of one step.
FORMER_SETTINGS: Final = (  # They count as the lost cluster had them.
    *("archive.exclude.topics", "archive.schemas.topics", "archive.interval.ms"),
    *("log.cleanup.policy", "log.retention.ms", "log.retention.minutes", "log.retention.hours", "log.retention.bytes"),
)
NEW_SETTINGS: Final = ("log.cleanup.policy", "log.retention.ms", "log.local.retention.ms", "archive.deleted.topics.retention.ms")

_Item = TypeVar("_Item")


@dataclass(frozen=True, slots=True)
class Survey:
    """What a restore brings back. `schemas` are the topics of schema registries. `outdated` has the losses that concern all partitions.

    `former` has the FORMER_SETTINGS of the lost cluster. `settings` are those of the new one, with the dynamic values of NEW_SETTINGS.
    """

    state: State
    chosen: Chosen
    partitions: dict[TopicName, list[RestoredPartition]]
    schemas: Collection[TopicName]
    deleted: Sequence[DeletedTopic]
    notices: list[str]
    outdated: list[str]
    former: Settings
    settings: Settings

    def all(self) -> list[RestoredPartition]:
        return [partition for partitions in self.partitions.values() for partition in partitions]

    @property
    def losses(self) -> list[str]:
        return [*self.outdated, *(f"{partition.name}: {loss}" for partition in self.all() for loss in partition.losses)]


async def for_each(items: Sequence[_Item], work: Callable[[_Item], Awaitable[None]], *, at_once: int, text: str, on_progress: OnProgress) -> None:
    """Do the work for several items at a time. The first error ends all, and is raised."""
    waiting, done_count = iter(items), 0

    async def work_on() -> None:
        nonlocal done_count
        for item in waiting:
            await work(item)
            done_count += 1
            if done_count % (1 + len(items) // REPORTS_MAX) == 0:
                on_progress(Progress(text, done_count, len(items)))

    workers = [asyncio.create_task(work_on()) for _ in range(min(at_once, len(items)))]
    try:
        await asyncio.gather(*workers)
    finally:
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)


class Surveyor:
    """Copies are downloaded into `folder`. Without `keeps_all`, only those stay there that the report needs."""

    def __init__(
        self, store: ObjectStore, folder: Path, selection: Selection, settings: Settings, *, node_count: int, keeps_all: bool, on_progress: OnProgress
    ) -> None:
        self._store = store
        self._selection = selection
        self._settings = settings
        self._node_count = node_count
        self._keeps_all = keeps_all
        self._on_progress = on_progress
        self._segments = SegmentReader(store)
        self._downloads = Downloads(store, folder)

    async def survey(self) -> Survey:
        """Raises StoreError, InvalidArgument, OSError."""
        store, reader, notices, outdated = self._store, self._segments, list[str](), list[str]()
        state = await read_state(store, notice=outdated.append)
        deleted = await read_deleted(store, notice=notices.append)
        positions = await read_progress(store, notice=notices.append, notes=deleted)  # Before the listing, which then has all that they speak of.
        takes = await read_takes(store, notice=outdated.append)
        listings = await self._list()
        noted = (await note_keys(store)).keys() - state.image.topic_names.keys()
        taken = {topic_id for topic_id, take in takes.items() if take.generation <= state.head.stamp.generation}
        if len(taken) < len(takes):
            outdated.append("the newest state is from before archive.claim=take, and may have the topics, configs and ACLs of the other cluster")
        unnoted = [name for name in (*reader.listed, *listings) if name.topic_id not in noted and name.topic_id not in taken]
        former = replace(self._settings, **{KEYS[name].field: _former_value(state, name) for name in FORMER_SETTINGS})
        schemas = former.archive_schemas_topics
        chosen = choose_topics(state.image, deleted, unnoted, self._selection, self._settings, schemas=schemas, node_count=self._node_count)
        names = [RemoteName(topic.name, topic.topic_id, index) for topic in chosen.topics.values() for index in range(len(topic.factors))]
        await for_each(
            reader.unread(names),
            lambda item: reader.read_manifest(*item),
            at_once=MANIFESTS_AT_ONCE,
            text="reading manifests",
            on_progress=self._on_progress,
        )
        if reader.kafka_ms > state.head.written_ms:
            outdated.append(
                f"Apache Kafka ran this cluster at {iso_time(reader.kafka_ms)}, and may still do so. It makes no backup, so all but the tiered "
                f"records are as of {iso_time(state.head.written_ms)}"
            )
        configs = {name: TopicConfig.resolve(former, topic.configs) for name, topic in chosen.topics.items()}
        kinds = {name: self._kind_of(name, config, former) for name, config in configs.items()}
        found: dict[RemoteName, RestoredPartition] = {}

        async def look_at(name: RemoteName) -> None:
            position, take = positions.get((name.topic_id, name.partition)), takes.get(name.topic_id)
            config, last_ms = configs[name.topic], max(state.head.written_ms, 0 if position is None else position.written_ms)
            retention = Retention(config.retention_ms, config.retention_bytes, last_ms) if config.deletes else Retention()
            segments = await reader.segments_of(name, start_offset=0 if position is None else position.start_offset, retention=retention, take=take)
            found[name] = await choose(store, self._downloads, segments, listings.get(name, {}), position, kinds[name.topic], take)

        await for_each(names, look_at, at_once=PARTITIONS_AT_ONCE, text="reading partitions", on_progress=self._on_progress)
        partitions: dict[TopicName, list[RestoredPartition]] = {}
        for name in names:
            partitions.setdefault(name.topic, []).append(found[name])
        for topic in list(chosen.topics.values()):
            if not kinds[topic.name].is_tiered and any(each.lineage for each in partitions[topic.name]):
                chosen.topics[topic.name] = topic._replace(configs={**topic.configs, TIERED: "true"})
                chosen.notices.append(f"{topic.name} gets {TIERED}=true, because the archive has its records only as tiered segments")
            if topic.name in schemas and partitions[topic.name][0].lineage is not None:
                chosen.notices.append(f"{topic.name} is tiered, so its schemas are not read: a registry may give out the last schema ids again")
        dynamic = state.image.configs.get(ALL_BROKERS, EMPTY)
        settings = replace(self._settings, **{KEYS[name].field: _former_value(state, name) for name in NEW_SETTINGS if name in dynamic})
        return Survey(state, chosen, partitions, schemas, deleted, [*notices, *chosen.notices], outdated, former, settings)

    async def _list(self) -> dict[RemoteName, dict[tuple[copies.Stamp, str], int]]:
        """List the whole archive. Return the objects of the copies."""
        listings: dict[RemoteName, dict[tuple[copies.Stamp, str], int]] = {}
        self._segments.listed.clear()
        count = 0
        async for stored in self._store.list(""):
            if (parsed := copies.parse_key(stored.key)) is not None:
                listings.setdefault(parsed[0], {})[parsed[1:]] = stored.size_bytes
            else:
                self._segments.note(stored)
            if (count := count + 1) % OBJECTS_PER_REPORT == 0:
                self._on_progress(Progress(f"listing the archive: {counted(count, 'object')}", count))
        return listings

    def _kind_of(self, name: TopicName, config: TopicConfig, former: Settings) -> Kind:
        is_kept = self._keeps_all or name in INTERNAL_TOPICS or name in former.archive_schemas_topics
        return Kind(config.remote_storage_enable, config.compacts, is_excluded(name, former) and not config.remote_storage_enable, is_kept)


def _former_value(state: State, name: str) -> Any:
    text = state.image.configs.get(ALL_BROKERS, EMPTY).get(name, state.head.settings.get(name))
    return KEYS[name].default if text is None else KEYS[name].parse(text)
