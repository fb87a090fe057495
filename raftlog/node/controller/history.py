"""Reads this controller's committed log as events, for `raftlog cluster history`.

An event needs the image before its entry. So a reader replays the log into an image of its own,
from offset 0 or from a snapshot. That image is kept for a while, so that the next request continues
where the last one has ended. Nothing is computed or kept while nobody asks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Iterator
from typing import Final, NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import BatchHeader, iterate_batches, iterate_records
from raftlog.base.protocol.control_records import ControlType, control_type_of, read_leader_change
from raftlog.base.protocol.history import EARLIEST, LATEST, ClusterEvent, Kind
from raftlog.base.slices import in_slices
from raftlog.node.controller.controller import Controller
from raftlog.node.core.decision import gathered
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.events import Change, Reasons
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.operator_log import EVENTS_PER_STEP
from raftlog.node.core.metadata.replay import apply_in_slices
from raftlog.node.core.metadata.requesters import next_part
from raftlog.node.quorum.quorum import Quorum, SnapshotId
from raftlog.node.quorum.voter_set import voters_in

PAGE_BYTES: Final = 64 * 1024  # One response covers this much of the log: about 1,500 events.
IMAGES_KEPT_MAX: Final = 16
IMAGE_KEPT_S: Final = 60.0
SNAPSHOT_BYTES_MAX: Final = 2**32


class Page(NamedTuple):
    """The events of some entries, and the image after the last of them."""

    events: list[ClusterEvent]
    image: MetadataImage


def replay_entry(
    image: MetadataImage, header: BatchHeader, batch: Buffer
) -> Generator[None, None, Page]:
    """Apply one entry, in slices. Raises CorruptMessage, MetadataRecordError."""
    end = {"offset": header.end_offset, "epoch": header.leader_epoch}
    reasons = Reasons()
    events = list(_raft_events(header, batch)) if header.is_control else []
    records = [] if header.is_control else (yield from gathered(reasons.noted(_records_in(batch))))
    if not records:
        image, _ = yield from apply_in_slices(image, (), **end)

    start = 0
    while start < len(records):
        stop, requester = next_part(image, records, start)
        after, delta = yield from apply_in_slices(image, records[start:stop], **end)
        change = Change(
            image,
            after,
            reasons,
            offset=header.base_offset,
            time_ms=header.max_timestamp_ms,
            requester=requester,
        )
        for event in change.events(delta):
            events.append(event)
            if len(events) % EVENTS_PER_STEP == 0:
                yield
        image = after
        start = stop
        yield
    return Page(events, image)


def load_snapshot(content: Buffer, snapshot: SnapshotId) -> Generator[None, None, MetadataImage]:
    """Return the image in a snapshot, in slices. Raises CorruptMessage, MetadataRecordError."""
    records = (
        record
        for header, batch in iterate_batches(content)
        if not header.is_control
        for record in _records_in(batch)
    )
    image, _ = yield from apply_in_slices(
        MetadataImage(), records, offset=snapshot.end_offset, epoch=snapshot.epoch
    )
    return image


def _records_in(batch: Buffer) -> Iterator[r.MetadataRecord]:
    return (r.decode(record.value) for record in iterate_records(batch) if record.value is not None)


def _raft_events(header: BatchHeader, batch: Buffer) -> Iterator[ClusterEvent]:
    place = header.base_offset, header.max_timestamp_ms
    for record in iterate_records(batch):
        if control_type_of(record) == ControlType.LEADER_CHANGE:
            leader_id = read_leader_change(record.value or b"").leader_id
            yield ClusterEvent(*place, Kind.CONTROLLER, node=leader_id, term=header.leader_epoch)
    if (voters := voters_in(batch)) is not None:
        yield ClusterEvent(*place, Kind.VOTERS, replicas=tuple(sorted(voters.ids)))


class History:
    """The events in the log of one controller, which need not be the active one."""

    def __init__(self, quorum: Quorum, controller: Controller) -> None:
        self._quorum = quorum
        self._controller = controller
        # The images at which readers have stopped, by their offsets. The oldest is first.
        self._kept: dict[Offset, tuple[MetadataImage, asyncio.TimerHandle]] = {}
        self._replaying = asyncio.Lock()  # One long replay at a time limits the memory.

    async def read(self, start_offset: Offset, *, since_ms: int) -> Page:
        """Return the next events from an offset on, which may be EARLIEST or LATEST.

        The first event is a BEGIN if the history begins after the offset or the time. Raises
        OffsetOutOfRange and SnapshotNotFound if a new snapshot removes what is being read.
        """
        current = self._controller.image
        if start_offset == LATEST or start_offset >= current.offset:
            self._keep(current)
            return Page([], current)

        events = []
        if start_offset not in self._kept or start_offset < self._quorum.log_start_offset:
            first_offset = self._first_offset()
            if start_offset < first_offset:
                skip_before_ms = since_ms if start_offset == EARLIEST else 0
                start_offset = await in_slices(self._find(first_offset, skip_before_ms))
                if start_offset == first_offset:
                    events += self._beginning(first_offset)
        page = await in_slices(self._replay_page(await self._image_at(start_offset)))
        self._keep(page.image)
        return Page(events + page.events, page.image)

    def close(self) -> None:
        for offset in list(self._kept):
            self._forget(offset)

    def _first_offset(self) -> Offset:
        """Return the first offset of the log for which there is an image."""
        if self._quorum.log_start_offset == 0:
            return 0
        offsets = [snapshot.end_offset for snapshot in self._quorum.replayable_snapshots()]
        return min(offsets, default=self._controller.image.offset)

    def _entries(self, offset: Offset) -> Iterator[tuple[BatchHeader, memoryview]]:
        return iterate_batches(self._quorum.read(offset, size_bytes_max=PAGE_BYTES))

    def _beginning(self, offset: Offset) -> list[ClusterEvent]:
        header, _ = next(self._entries(offset), (None, None))
        if header is None and offset == 0:
            return []  # Nothing is committed yet.
        time_ms = -1 if header is None else header.max_timestamp_ms
        return [ClusterEvent(offset, time_ms, Kind.BEGIN)]

    def _find(self, offset: Offset, since_ms: int) -> Generator[None, None, Offset]:
        """Return the offset of the first entry at or after a time, or else the end."""
        while offset < self._quorum.high_watermark:
            for header, _ in self._entries(offset):
                if header.max_timestamp_ms >= since_ms:
                    return offset
                offset = header.end_offset
            yield
        return offset

    async def _image_at(self, offset: Offset) -> MetadataImage:
        if offset in self._kept:
            image, _ = self._kept[offset]
            return image
        async with self._replaying:
            return await in_slices(self._replay_up_to(offset))

    def _replay_up_to(self, offset: Offset) -> Generator[None, None, MetadataImage]:
        image = yield from self._nearest_image(offset)
        while image.offset < offset:
            for header, batch in self._entries(image.offset):
                if image.offset < offset:
                    _, image = yield from replay_entry(image, header, batch)
                    yield
        return image

    def _nearest_image(self, offset: Offset) -> Generator[None, None, MetadataImage]:
        """Return the last image at or before an offset that needs no replay of the log."""
        images = [MetadataImage(), self._controller.image]
        images += [image for image, _ in self._kept.values()]
        nearest = max((each for each in images if each.offset <= offset), key=lambda x: x.offset)
        snapshots = [
            snapshot
            for snapshot in self._quorum.replayable_snapshots()
            if nearest.offset < snapshot.end_offset <= offset
        ]
        if not snapshots:
            return nearest
        snapshot = max(snapshots)
        content, _ = self._quorum.read_snapshot(
            snapshot, position=0, size_bytes_max=SNAPSHOT_BYTES_MAX
        )
        return (yield from load_snapshot(content, snapshot))

    def _replay_page(self, image: MetadataImage) -> Generator[None, None, Page]:
        events = []
        for header, batch in self._entries(image.offset):
            entry_events, image = yield from replay_entry(image, header, batch)
            events += entry_events
            yield
        return Page(events, image)

    def _keep(self, image: MetadataImage) -> None:
        if image.offset in self._kept:
            self._forget(image.offset)
        elif len(self._kept) >= IMAGES_KEPT_MAX:
            self._forget(next(iter(self._kept)))
        timer = asyncio.get_running_loop().call_later(IMAGE_KEPT_S, self._forget, image.offset)
        self._kept[image.offset] = image, timer

    def _forget(self, offset: Offset) -> None:
        _, timer = self._kept.pop(offset)
        timer.cancel()
