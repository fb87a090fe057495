"""The archive coordinator writes the cluster's metadata to the archive, for a later restore.

The coordinator is the broker that leads `__remote_log_metadata-0`. Each snapshot of the metadata
that it writes is called a state.

An urgent change, such as a new topic or config, is written within seconds. Elections and partition
moves wait for most of `archive.interval.ms`.

A write has these steps:

1. Confirm the claim, and check that the store has no newer state from another broker.
2. Write a note for each topic that the new state lacks, so that it can still be restored.
3. Write the state, and check it.
4. Delete all but the newest `STATES_KEPT` states.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from raftlog.base.background import BackgroundTasks
from raftlog.base.errors import ObjectDamaged, StorageError, StoreError
from raftlog.base.ids import NO_NODE, Offset
from raftlog.base.slices import in_slices
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.claim import Refused, archive_coordinator_of
from raftlog.node.broker.archive.deleted_topics import DeletedTopics
from raftlog.node.broker.archive.removals import Removals
from raftlog.node.broker.archive.renewals import QUIET_FAILURES, Renewals
from raftlog.node.broker.archive.uploads import DUE_SHARE
from raftlog.node.broker.cluster.controller_channel import ControllerRequests
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.archive.envelope import NewerFormat
from raftlog.node.core.archive.owners import ALL_BROKERS, Link
from raftlog.node.core.archive.restore_points import has_restore_points
from raftlog.node.core.archive.state import (
    ArchivedState,
    Head,
    Stamp,
    carried_settings,
    encode_state,
    is_archived,
    state_key,
    state_stamp,
)
from raftlog.node.core.metadata.entities import EMPTY
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.storage.archive.archived_cluster import read_state, state_keys

WRITING: Final = "writing the cluster's metadata to the archive"
STATES_KEPT: Final = 5
# Between two checks of the metadata. It is also limited to a tenth of `archive.interval.ms`.
PAUSE_MS_MAX: Final = 1000
LOOK_MS: Final = 100  # Between two listings, while a stopping broker waits for a new state.
# The pause after a state is this many times as long as its encoding took, up to a fifth of the
# interval.
REST_FACTOR: Final = 10

logger = logging.getLogger(__name__)


class ArchiveCoordinator:
    """The duties of the archive coordinator. Each broker has one, idle unless `is_active`."""

    def __init__(
        self,
        archive: Archive,
        removals: Removals,
        metadata: MetadataFollower,
        controller: ControllerRequests,
    ) -> None:
        self._archive = archive
        self._metadata = metadata
        self._renewals = Renewals(archive, removals, metadata, controller)
        self._deleted = DeletedTopics(
            archive, removals, lambda: self._written if self.is_active else None
        )
        self._seen = metadata.image
        # The last state that this broker wrote since it became the coordinator.
        self._written: ArchivedState | None = None
        # The stamp of the last state that this broker wrote. An election does not reset it.
        self._last_stamp: Stamp | None = None
        # True if no other broker is known to write the last urgent changes.
        self._is_responsible = False
        # The metadata offset of the store's newest state. It is only read during a shutdown.
        self._found_offset: int | None = None
        # The monotonic time at which `_written` was last known to be the store's newest state.
        self._compared_ms = 0
        self._changed_offset = 0  # The metadata offset of the last change.
        self._urgent_offset = 0  # The metadata offset of the last urgent change.
        self._changed_ms: int | None = None  # Since when changes have been waiting.
        self._writing = asyncio.Lock()

    @property
    def is_active(self) -> bool:
        return self._archive.claim.is_coordinator and not self._archive.settings.archive_read_only

    @property
    def state_written_ms(self) -> int | None:
        """The wall time of the newest state, if this broker has written it."""
        return None if self._written is None else self._written.head.written_ms

    @property
    def urgent_offset(self) -> Offset:
        """The offset of the last change of the metadata that a restore point should have."""
        return max(self._urgent_offset, self._deleted.noted_offset)

    @property
    def has_state(self) -> bool:
        """True if this broker wrote a state since its election and the last `archive.claim`."""
        claim = self._archive.claim
        return (
            self._written is not None
            and self._written.head.stamp.generation == claim.generation
            and claim.is_current
        )

    @property
    def has_urgent_changes(self) -> bool:
        """True if the archive may lack urgent changes. Valid only after `leave`.

        It can be true even if this broker has stopped being the coordinator.
        """
        claim = self._archive.claim
        stamp = self._last_stamp
        is_written = (
            stamp is not None
            and stamp.generation == claim.generation
            and claim.is_current
            and stamp.offset >= self._urgent_offset
        )
        is_missed = self._found_offset is not None and self._found_offset < self._urgent_offset
        return (self._is_responsible or is_missed) and not is_written

    def behind_ms(self) -> int:
        """Return for how long changes of the metadata have been waiting for the archive.

        A new coordinator counts from its election.
        """
        if self._changed_ms is None or not self.is_active:
            return 0
        return self._archive.clock.monotonic_ms() - self._changed_ms

    def start(self, background: BackgroundTasks) -> None:
        if not self._archive.settings.archive_read_only:
            self._seen = self._metadata.image
            self._metadata.subscribe(self._apply_metadata)
            lasting = self._archive.unexpected.lasting
            background.spawn(lasting(self._renewals.run, "renewing the claim of the archive"))
            background.spawn(lasting(self._run, WRITING))
            background.spawn(
                lasting(self._deleted.run, "looking after deleted topics in the archive")
            )
            background.spawn(
                lasting(
                    self._share_snapshots,
                    "copying the snapshot of the remote segments to the archive",
                )
            )

    def leave(self) -> None:
        """Note that a clean shutdown begins.

        The next coordinator may be shutting down, too. So this one stays responsible for all
        changes until it has closed.
        """
        self._is_responsible |= archive_coordinator_of(self._seen) == self._archive.settings.node_id

    async def finish(self) -> None:
        """Try to write the urgent changes. Call this after `leave`."""
        async with self._writing:
            if self.is_active and self.has_urgent_changes:
                with suppress(StoreError):
                    await self._write()

    async def write_changes(self) -> None:
        """Write a state now, if one is due. Raises StoreError."""
        async with self._writing:
            if self._is_due():
                await self._write()

    def head_of(self, image: MetadataImage, link: Link) -> Head:
        """Return the head of a state that is written now."""
        return Head(
            cluster_id=link.cluster_id,
            stamp=Stamp(link.generation, link.number, image.offset),
            written_ms=self._archive.clock.wall_ms(),
            settings=carried_settings(self._archive.settings),
            has_moments=has_restore_points(image),
        )

    async def await_other(self) -> None:
        """After `leave`, wait until the coordinator has written the changes that this broker knows.

        The coordinator may be cut off from the controllers, and then does not know them.
        """
        with suppress(StoreError):
            while not self._is_responsible and (self._found_offset or 0) < self._urgent_offset:
                if self._found_offset is not None:
                    await asyncio.sleep(LOOK_MS / 1000)
                # Set this first, so that the changes count as missing if the store does not answer.
                self._found_offset = self._found_offset or 0
                stamps = map(state_stamp, await state_keys(self._archive.store))
                self._found_offset = next(
                    (stamp.offset for stamp in stamps if stamp is not None), 0
                )
                await self.finish()  # This broker may have been elected meanwhile.

    async def _share_snapshots(self) -> None:
        archive = self._archive
        failure_count = 0
        while True:
            try:
                if self.is_active:
                    await archive.topic.snapshots.share()
                failure_count = 0
            except StoreError, StorageError:
                # No restore needs it, and other work reports a failed store or disk.
                failure_count += 1
            await archive.rest(failure_count)

    def _apply_metadata(self, image: MetadataImage, delta: MetadataDelta) -> None:
        before = self._seen
        self._seen = image
        is_urgent = _is_urgent(before, image, delta)
        if is_urgent:
            self._urgent_offset = image.offset
        if archive_coordinator_of(image) in (self._archive.settings.node_id, NO_NODE):
            self._is_responsible |= is_urgent
        elif not self._archive.is_shutting_down:
            self._is_responsible = False
        if is_urgent or delta.changed_topics or delta.changed_brokers:
            self._changed_offset = image.offset
            if self._changed_ms is None and self.is_active:
                self._changed_ms = self._archive.clock.monotonic_ms()
        if self.is_active:
            self._deleted.remember(before, delta.deleted_topics)

    async def _run(self) -> None:
        archive = self._archive
        failure_count = 0
        while True:
            rest_ms = 0
            try:
                if not self.is_active:
                    self._written = self._changed_ms = None
                elif self._is_due() or self._is_comparison_due():
                    async with self._writing:
                        rest_ms = await self._write()
                failure_count = 0
                archive.succeeded(WRITING)
            except Refused:
                pass  # The renewals report it.
            except StoreError as error:
                failure_count += 1
                if failure_count > QUIET_FAILURES:
                    archive.failed(WRITING, error)
            interval_ms = archive.settings.archive_interval_ms
            pause_ms = min(PAUSE_MS_MAX, interval_ms / 10)
            rest_ms_max = interval_ms / 5
            await asyncio.sleep(max(pause_ms, min(rest_ms, rest_ms_max)) / 1000)

    def _is_comparison_due(self) -> bool:
        """Return True once per interval, to notice if the store has lost the newest state."""
        age_ms = self._archive.clock.monotonic_ms() - self._compared_ms
        return age_ms >= self._archive.settings.archive_interval_ms

    def _is_due(self) -> bool:
        archive = self._archive
        written = self._written
        if (
            written is None
            or written.head.stamp.generation != archive.claim.generation
            or self._urgent_offset > written.image.offset
        ):
            if self._changed_ms is None:
                self._changed_ms = archive.clock.monotonic_ms()
            return True
        if self.behind_ms() and archive.is_ordered(archive.clock.wall_ms() - self.behind_ms()):
            return True
        return self.behind_ms() >= archive.settings.archive_interval_ms * DUE_SHARE

    async def _write(self) -> int:
        """Write a state, unless the store's newest one is this broker's and none is due.

        Return how long to rest afterwards. Raises StoreError.
        """
        archive = self._archive
        clock = self._archive.clock
        link = await archive.claim.confirm()
        keys = await state_keys(archive.store)
        own = self._written
        if own is not None and keys[:1] != [state_key(own.head.stamp)]:
            own = None  # The store's newest state is not the one that this broker wrote.
        if own is not None and not self._is_due():
            self._compared_ms = clock.monotonic_ms()
            return 0

        image = self._metadata.image
        taken_ms = clock.monotonic_ms()
        head = self.head_of(image, link)
        key = state_key(head.stamp)
        if keys and keys[0] > key:
            raise StoreError(f"another broker has written the newer state {keys[0]}")

        # Write the notes first. Without its note, a topic that the state lacks can't be restored.
        before = await self._read_missing(image, keys) if own is None else own.image
        await self._deleted.note_missing(before, ArchivedState(head, image))

        start_ms = clock.monotonic_ms()
        content = await in_slices(encode_state(head, image))
        rest_ms = (clock.monotonic_ms() - start_ms) * REST_FACTOR
        await archive.claim.confirm()
        await archive.put_checked(key, content)
        self._written = ArchivedState(head, image)
        self._last_stamp = head.stamp
        self._compared_ms = clock.monotonic_ms()
        # Changes that arrived during the write are still waiting.
        self._changed_ms = taken_ms if self._changed_offset > image.offset else None

        if old := [each for each in keys if each != key][STATES_KEPT - 1 :]:
            await archive.store.delete(old)
        return rest_ms

    async def _read_missing(self, image: MetadataImage, keys: list[str]) -> MetadataImage:
        """Return the topics of the store's newest state that `image` lacks."""
        try:
            if keys:
                state = await read_state(
                    self._archive.store,
                    notice=logger.warning,
                    only=lambda topic_id: topic_id not in image.topic_names,
                )
                return state.image
        except (ObjectDamaged, NewerFormat) as error:
            # Continue without it. Otherwise the archive would never get a usable state again.
            logger.warning("topics that were deleted lately may not be restorable: %s", error)
        return MetadataImage()


def _is_urgent(before: MetadataImage, image: MetadataImage, delta: MetadataDelta) -> bool:
    """Return True if a change of the metadata should be written to the archive at once.

    These are changes of topics, partition counts, configs, ACLs, users, quotas, delegation tokens,
    features and producer ids, and of whether restore points are recorded.
    """
    return bool(
        image.topic_names is not before.topic_names
        or (image.loads is not before.loads and _partition_count(image) != _partition_count(before))
        or any(
            resource != ALL_BROKERS or _common_configs(image) != _common_configs(before)
            for resource in delta.changed_configs
        )
        or delta.changed_acls
        or delta.changed_quotas
        or delta.changed_features
        or image.scram is not before.scram
        or image.tokens is not before.tokens
        or image.producer_ids != before.producer_ids
        or (delta.changed_brokers and has_restore_points(image) != has_restore_points(before))
    )


def _partition_count(image: MetadataImage) -> int:
    return sum(load.preferred for load in image.loads.values())


def _common_configs(image: MetadataImage) -> Mapping[str, str]:
    return {
        name: value
        for name, value in image.configs.get(ALL_BROKERS, EMPTY).items()
        if is_archived(name)
    }
