"""The archive coordinator keeps deleted topics for a time, and then deletes their objects.

A *note* is an object that describes a topic which the states do not have any more. It is written
before the first state without the topic, so a restore can always find the topic.

The objects of a topic are deleted only if all of these hold:

- The metadata log had the record of its deletion. A topic that is only missing, as after a partial
  restore or the recovery of a quorum, stays for ever.
- `archive.deleted.topics.retention.ms` has passed.
- No restore point is from before the deletion.

The note is first emptied, so that no restore brings back a part of the topic. It is deleted last,
so that an interrupted deletion continues.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from raftlog.base.errors import ObjectDamaged, ObjectMissing, StoreError
from raftlog.base.grouping import grouped
from raftlog.base.ids import REMOTE_METADATA_TOPIC, TopicId, TopicName
from raftlog.base.slices import in_slices
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.claim import Refused
from raftlog.node.broker.archive.removals import Removals, some_segments
from raftlog.node.broker.archive.renewals import QUIET_FAILURES, period_ms
from raftlog.node.core.archive.backups import BACKUPS
from raftlog.node.core.archive.envelope import NewerFormat
from raftlog.node.core.archive.objects import topic_folder, topic_of
from raftlog.node.core.archive.progress import Progress
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.core.archive.state import ArchivedState, DeletedTopic, encode_note
from raftlog.node.core.metadata.entities import EMPTY, Topic
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.storage.archive.archived_backups import read_reports
from raftlog.node.storage.archive.archived_cluster import note_keys, read_note

PURGING: Final = "deleting the objects of deleted topics from the archive"
# Topics that wait for their note. Further ones that were in no state can't be restored.
REMEMBERED_MAX: Final = 10_000
NOTES_AT_ONCE: Final = 8
KEYS_PER_STEP: Final = 1000
ITEMS_PER_SLICE: Final = 500
ROUNDS_PER_QUIET_LOOK: Final = 5  # Without a note or a new state, most rounds are skipped.
ROUNDS_PER_LISTING: Final = 60  # Between two listings of all backups: an hour by default.

type _Topics = dict[TopicId, tuple[Topic, Mapping[str, str]]]
"""Topics, each with its configs."""

logger = logging.getLogger(__name__)


class DeletedTopics:
    """Writes the notes on deleted topics, and deletes the topics that have expired.

    `written` returns the last state that this broker wrote, or None if it is not the coordinator.
    """

    def __init__(
        self,
        archive: Archive,
        removals: Removals,
        written: Callable[[], ArchivedState | None],
    ) -> None:
        # The highest metadata offset in this broker's notes. Their topics can be deleted only when
        # the restore points begin at or after their offsets.
        self.noted_offset = 0
        self._archive = archive
        self._removals = removals
        self._written = written
        # Topics that were deleted, and have no note yet.
        self._last_seen: _Topics = {}
        self._notes: dict[str, DeletedTopic] = {}  # Those that were read, by their keys.
        # The state of the last round, if that round found no deleted topic.
        self._quiet_state: ArchivedState | None = None

    # --- Notes ---

    def remember(self, before: MetadataImage, deleted: Mapping[TopicId, TopicName]) -> None:
        """Keep topics as they were just before their deletion.

        The last state may lack them, or some of their partitions.
        """
        for topic_id in deleted:
            if (
                len(self._last_seen) < REMEMBERED_MAX
                and (topic := before.topic_by_id(topic_id)) is not None
            ):
                self._last_seen[topic_id] = (topic, before.topic_configs(topic.name))

    async def note_missing(self, before: MetadataImage, state: ArchivedState) -> None:
        """Write a note for each topic that the next state lacks. Raises StoreError."""
        if missing := await self._missing_topics(before, state.image):
            await self._write_notes(missing, state)

    async def _missing_topics(self, before: MetadataImage, image: MetadataImage) -> _Topics:
        """Return the topics that `image` lacks: those of `before`, and the remembered ones."""
        missing: _Topics = {}
        candidates = () if before.topic_names is image.topic_names else before.topics.values()
        for count, topic in enumerate(candidates, 1):
            if topic.topic_id not in image.topic_names:
                missing[topic.topic_id] = (topic, before.topic_configs(topic.name))
            if count % ITEMS_PER_SLICE == 0:
                await asyncio.sleep(0)
        for count, (topic_id, seen) in enumerate(list(self._last_seen.items()), 1):
            # Skip a topic that was deleted after this image. A later state will write its note.
            if topic_id in image.deletions or topic_id in missing:
                missing[topic_id] = seen
            if count % ITEMS_PER_SLICE == 0:
                await asyncio.sleep(0)
        return missing

    async def _write_notes(self, missing: _Topics, state: ArchivedState) -> None:
        image = state.image
        reports = await self._reports_on(missing)
        keys = await note_keys(self._archive.store)
        waiting = iter(missing.values())  # All writers take their topics from this one iterator.

        async def write() -> None:
            for topic, configs in waiting:
                if topic.name != REMOTE_METADATA_TOPIC:  # A restore makes a new one.
                    noted = await self._reports_in(keys.get(topic.topic_id, []))
                    newer = [each for each in reports.get(topic.topic_id, ()) if each not in noted]
                    is_deleted = topic.topic_id in image.deletions
                    head = replace(state.head, is_deleted=is_deleted, progress=(*noted, *newer))
                    await self._put(DeletedTopic(head, topic, configs))
                self._last_seen.pop(topic.topic_id, None)

        writers = [write() for _ in range(min(NOTES_AT_ONCE, len(missing)))]
        for result in await asyncio.gather(*writers, return_exceptions=True):
            if result is not None:
                raise result

    async def _reports_on(self, topic_ids: Container[TopicId]) -> dict[TopicId, list[Progress]]:
        """Return the brokers' progress reports, reduced to each of these topics.

        Only these reports tell a restore which records of the topics were deleted.
        """
        found: dict[TopicId, list[Progress]] = {}
        # Waiting for an upgrade would leave the archive without a new state.
        with suppress(NewerFormat):
            for report in await read_reports(self._archive.store, notice=logger.warning):
                entries = grouped(
                    (entry.topic_id, entry)
                    for entry in report.entries
                    if entry.topic_id in topic_ids
                )
                for topic_id, own in entries.items():
                    found.setdefault(topic_id, []).append(replace(report, entries=own))
                await asyncio.sleep(0)
        return found

    async def _reports_in(self, keys: list[str]) -> tuple[Progress, ...]:
        """Return the progress reports in a topic's newest readable note.

        An earlier attempt may have written the note but not its state. The brokers may have deleted
        those reports since.
        """
        for key in keys:
            with suppress(ObjectMissing, ObjectDamaged, NewerFormat):
                return (await read_note(self._archive.store, key)).head.progress
        return ()

    async def _put(self, note: DeletedTopic) -> None:
        content = await in_slices(encode_note(note))
        await self._archive.claim.confirm()
        await self._archive.put_checked(note.key, content)
        if note.head.stamp.generation == self._archive.claim.generation:
            self.noted_offset = max(self.noted_offset, note.head.stamp.offset)

    # --- Deleting ---

    async def run(self) -> None:
        archive = self._archive
        failure_count = 0
        round_count = 0
        while True:
            await archive.clock.sleep_ms(period_ms(archive.settings))
            try:
                state = self._written()
                is_quiet = state is self._quiet_state and round_count % ROUNDS_PER_QUIET_LOOK > 0
                if state is not None and not is_quiet:
                    await self._look_at_all(
                        state, lists_backups=round_count % ROUNDS_PER_LISTING == 0
                    )
                round_count = 0 if state is None else round_count + 1
                failure_count = 0
                archive.succeeded(PURGING)
            except Refused:
                pass  # The renewals report it.
            except StoreError as error:
                failure_count += 1
                if failure_count > QUIET_FAILURES:
                    archive.failed(PURGING, error)

    async def _look_at_all(self, state: ArchivedState, *, lists_backups: bool) -> None:
        """Write the notes that are missing, and delete the topics that have expired.

        The notes of all topics that `state` lacks were written before it, so the listing has them.
        """
        archive = self._archive
        keys = await note_keys(archive.store)
        tiered = await self._tiered_partitions(state)
        stored = await self._stored_deleted_topics(state, tiered, lists_backups=lists_backups)
        for topic_id, name in stored.items():
            # The topic was created and deleted while there was no coordinator, or an upload was
            # late.
            if topic_id not in keys:
                head = replace(state.head, is_deleted=True, written_ms=archive.clock.wall_ms())
                await self._put(DeletedTopic(head, Topic(name, topic_id, {}), EMPTY))
        self._quiet_state = None if keys or stored else state

        known = self._notes
        self._notes = {}
        problem = None
        for count, (topic_id, own_keys) in enumerate(keys.items(), 1):
            try:
                newest_key = own_keys[0]
                note = known.get(newest_key) or await read_note(archive.store, newest_key)
                self._notes[newest_key] = note
                await self._look_at(note, own_keys, state, tiered.get(topic_id, ()))
            except Refused:
                raise
            except (ObjectDamaged, NewerFormat) as error:
                problem = (
                    f"{error}. Its topic stays in the archive until you delete that object and "
                    "the topic's folders"
                )
            except StoreError as error:  # The other topics do not wait for this one.
                # Keep only the text. The error would form a reference cycle with this frame, and so
                # keep the state in memory.
                problem = str(error)
            if count % ITEMS_PER_SLICE == 0:
                await asyncio.sleep(0)
        if problem is not None:
            raise StoreError(problem)

    async def _stored_deleted_topics(
        self,
        state: ArchivedState,
        tiered: Mapping[TopicId, list[ArchiveName]],
        *,
        lists_backups: bool,
    ) -> dict[TopicId, TopicName]:
        """Return the deleted topics that have remote segments, or backups if those are listed."""
        deletions = state.image.deletions
        found = {
            topic_id: names[0].topic for topic_id, names in tiered.items() if topic_id in deletions
        }
        if lists_backups and any(True for _ in deletions):
            async for stored in self._archive.store.list(BACKUPS):
                if (topic := topic_of(stored.key.removeprefix(BACKUPS))) is not None:
                    name, topic_id = topic
                    if topic_id in deletions:
                        found[topic_id] = name
        return found

    async def _tiered_partitions(self, state: ArchivedState) -> dict[TopicId, list[ArchiveName]]:
        """Return the partitions with remote segments of the topics that a state lacks."""
        found: dict[TopicId, list[ArchiveName]] = {}
        catalog = await self._archive.topic.sync()
        for count, remote in enumerate(list(catalog.partitions.values()), 1):
            has_segments = remote.finished or remote.unfinished
            if has_segments and remote.name.topic_id not in state.image.topic_names:
                found.setdefault(remote.name.topic_id, []).append(remote.name)
            if count % ITEMS_PER_SLICE == 0:
                await asyncio.sleep(0)
        return found

    async def _look_at(
        self,
        note: DeletedTopic,
        keys: list[str],
        state: ArchivedState,
        tiered: Iterable[ArchiveName],
    ) -> None:
        archive = self._archive
        topic = note.topic
        retention_ms = archive.settings.archive_deleted_topics_retention_ms
        if note.head.stamp > state.head.stamp or self._written() is None:
            return  # The state that belongs to it may not be written yet.
        if topic.topic_id in state.image.topic_names:  # It was restored.
            await self._delete(keys)
        elif archive.history.needs_topic(note.head.stamp):
            return
        elif (
            note.head.is_deleted
            and 0
            <= retention_ms
            <= archive.clock.trusted_wall_ms(retention_ms) - note.head.written_ms
        ):
            await self._purge(note, keys, tiered)

    async def _purge(
        self, note: DeletedTopic, keys: list[str], tiered: Iterable[ArchiveName]
    ) -> None:
        """Delete all objects of a topic. `keys` are those of its notes, the newest first."""
        archive = self._archive
        topic = note.topic
        await self._delete(keys[1:])
        # Empty the newest note, so that no restore brings back a part of the topic.
        await self._put(DeletedTopic(note.head, Topic(topic.name, topic.topic_id, {}), EMPTY))

        for name in tiered:
            while segments := some_segments(archive.topic.catalog.of(name)):
                await self._removals.remove(name, segments)
        folder = topic_folder(topic.name, topic.topic_id)
        # The catalog of a restored cluster lacks the segments of topics that were deleted before.
        for prefix in (folder, BACKUPS + folder):
            found = []
            async for stored in archive.store.list(prefix):
                found.append(stored.key)
                if len(found) == KEYS_PER_STEP:
                    await self._delete(found)
                    found = []
            await self._delete(found)

        # Delete the note last, so that an interrupted deletion continues.
        await self._delete(keys[:1])
        logger.info(
            "the deleted topic %s has left the archive, and can't be restored any more", topic.name
        )

    async def _delete(self, keys: list[str]) -> None:
        if keys:
            await self._archive.claim.confirm()
            await self._archive.store.delete(keys)
