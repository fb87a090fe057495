"""Each kind of file, with each kind of damage.

The damage hits a leader, a follower and a single node, both running and stopped.

After a scrub, each cell is healed, or has an exact report if no copy is left. No answer is silently
wrong.
"""

from __future__ import annotations

import asyncio
import functools
from dataclasses import dataclass, replace

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import iterate_headers
from raftlog.node.broker.repair.scrubber import Selection
from raftlog.node.storage.side_files import checkpoints
from raftlog.node.storage.side_files.flush_marks import FLUSH_MARK
from raftlog.testing.simulation import virtual_time
from tests.simulation.damage.cells import Cell, cells_of, damage
from tests.simulation.damage.lived import (
    COMPACTED,
    PLAIN,
    START_OFFSET,
    Cluster,
    Lived,
    View,
    lived,
    marking_all_logs,
)
from tests.waiting import until

pytestmark = pytest.mark.failover

PARTS = 240  # Of the cells. Each has every 240th.
NAMES = (PLAIN, COMPACTED)


@dataclass(frozen=True)
class Place:
    nodes: int
    node_id: int
    is_running: bool
    is_killed: bool = False  # Only then does a start use the flush marks.

    def __str__(self) -> str:
        if self.nodes == 1:
            role = "single node"
        elif self.node_id == 1:
            role = "leader"
        else:
            role = "follower"
        state = "killed" if self.is_killed else "stopped"
        return f"{'running' if self.is_running else state} {role}"


PLACES = [
    Place(nodes, node_id, is_running)
    for nodes, node_id in ((3, 1), (3, 3), (1, 1))
    for is_running in (False, True)
]


@functools.cache
def all_cells() -> list[tuple[Place, Cell]]:
    return [
        (place, cell)
        for place in PLACES
        for cell in cells_of(lived(place.nodes).disks[place.node_id])
    ]


class Trial:
    def __init__(self, place: Place, cell: Cell, before: Lived) -> None:
        self.place = place
        self.cell = cell
        self.before = before
        self.cluster = Cluster(place.nodes)
        # The offsets that may be gone.
        self.lost: dict[TopicPartition, set[int]] = {name: set() for name in NAMES}

    async def run(self) -> None:
        cluster = self.cluster
        node_id = self.place.node_id
        await asyncio.sleep(self.before.time_s)
        for each, disk in self.before.disks.items():
            cluster.put_disk(each, disk)
        if self.place.is_killed:
            with marking_all_logs():
                await self._start()
            await cluster.kill(node_id)
        if not self.place.is_running:
            self._damage()
        await self._start()
        if self.place.is_running:
            self._damage()

        report = await cluster.scrub(node_id)
        if self.place.nodes == 1:
            await self._check_exact_report(report.damage)
        await until(cluster.is_in_sync)
        await self._check_all_replicas()

        # The repair is on disk, and nothing is left to find.
        await cluster.stop(node_id)
        await self._start()
        repair_count = cluster.broker(node_id).repairs.report().disks[0].repair_count
        report = await cluster.scrub(node_id)
        assert report.disks[0].repair_count == repair_count, report.disks[0].repairs[-1]
        await self._check_all_replicas()
        await cluster.stop_all()

    async def _start(self) -> None:
        cluster = self.cluster
        for node_id in set(cluster.node_ids) - set(cluster.running):
            cluster.start(node_id)
        await until(lambda: all(map(cluster.is_ready, cluster.node_ids)) or self._endings())
        assert not self._endings()
        await until(cluster.is_settled)

    def _endings(self) -> list[str]:
        return [event for _, event in self.cluster.events if " ends: " in event]

    def _damage(self) -> None:
        directory = f"/node-{self.place.node_id}"
        disk = self.before.disks[self.place.node_id]
        positions = damage(
            self.cluster.disks[self.place.node_id],
            directory,
            self.cell,
            self.before.older_disks[self.place.node_id],
        )
        if self.place.nodes > 1 or not self.cell.path.endswith(".log"):
            return
        name = PLAIN if self.cell.path.startswith(str(PLAIN)) else COMPACTED
        lost_end = int(self.cell.path.split("/")[1].split(".")[0])
        is_after_hit = False
        # The gaps of compaction next to a damaged batch count as lost, too: nothing says that they
        # were gaps.
        for position, header in iterate_headers(disk[f"{directory}/{self.cell.path}"]):
            is_hit = position < positions.stop and positions.start < position + header.size_bytes
            if is_hit:
                self.lost[name] |= set(range(lost_end, header.end_offset))
            elif is_after_hit:
                self.lost[name] |= set(range(lost_end, header.base_offset))
            lost_end = header.end_offset
            is_after_hit = is_hit

    async def _check_exact_report(self, reported) -> None:
        for name in NAMES:
            offsets = {
                offset
                for each in reported
                if each.topic == name.topic
                for offset in range(each.start_offset, each.end_offset)
            }
            view = await self.cluster.view(1, name)
            if view.start_offset > self.before.views[name].start_offset:
                self._check_lost_start(name, view.start_offset)
            assert offsets == {offset for closed in view.closed for offset in closed}
            self._check_records(name, view, may_lack=offsets)
            if not any(each.needs_whole_copy for each in reported) or not self._hides_its_place():
                assert offsets <= self.lost[name], reported
            self.lost[name] &= offsets
            if offsets:
                await self.cluster.broker(1).repairs.accept_loss(Selection(name.topic))

    def _check_lost_start(self, name: TopicPartition, start_offset: int) -> None:
        """The only replica reports a lost first segment, and continues as after retention."""
        (repair,) = (
            each
            for each in self.cluster.broker(1).repairs.report().disks[0].repairs
            if each.outcome == "lost"
        )
        assert repair.end_offset == start_offset == max(self.lost[name]) + 1
        right = self.before.views[name]
        records = {
            offset: record for offset, record in right.records.items() if offset >= start_offset
        }
        self.before = replace(
            self.before,
            views={
                **self.before.views,
                name: replace(right, start_offset=start_offset, records=records),
            },
        )

    def _hides_its_place(self) -> bool:
        """True if the damaged place can't be found.

        In a compacted segment, nothing tells which batch has a wrong offset, or which batches an
        older version has.
        """
        return self.cell.damage == "older" or "base offset" in self.cell.damage

    async def _check_all_replicas(self) -> None:
        assert not self._endings()
        for node_id in self.cluster.node_ids:
            assert not self.cluster.broker(node_id).repairs.report().damage
            for name in NAMES:
                view = await self.cluster.view(node_id, name)
                assert not view.closed
                self._check_records(name, view, may_lack=self.lost[name])

    def _check_records(self, name: TopicPartition, view: View, *, may_lack: set[int]) -> None:
        right = self.before.views[name]
        assert (view.start_offset, view.end_offset) == (right.start_offset, right.end_offset)
        if name == COMPACTED and self.place.nodes > 1:
            assert view.table == right.table
            return
        # It has real records that compaction had removed since.
        if self.cell.damage == "older" and name == COMPACTED:
            view = replace(
                view,
                records={
                    offset: view.records[offset]
                    for offset in view.records.keys() & right.records.keys()
                },
                epochs={},
            )
        assert view.records.items() <= right.records.items()
        assert right.records.keys() - view.records.keys() <= may_lack
        assert view.epochs.items() <= right.epochs.items()


def marks_of(part: int) -> list[pytest.MarkDecorator]:
    return [] if part == 0 else [pytest.mark.soak]


def parts() -> list:
    return [pytest.param(part, marks=marks_of(part), id=f"part {part}") for part in range(PARTS)]


@pytest.mark.parametrize("part", parts())
def test_each_cell_is_healed_or_reported_exactly(part: int) -> None:
    for place, cell in all_cells()[part::PARTS]:
        try:
            virtual_time.run(try_cell(place, cell, lived(place.nodes)))
        except AssertionError as error:
            error.add_note(f"{place}, {cell}")
            raise


async def try_cell(place: Place, cell: Cell, before: Lived) -> None:
    await Trial(place, cell, before).run()


def test_the_report_of_an_unreadable_segment_leaves_out_deleted_records() -> None:
    cell = Cell(f"{PLAIN}/{0:020}.log", "read error")
    virtual_time.run(try_cell(Place(1, 1, is_running=True), cell, lived(1)))


@pytest.mark.parametrize(
    ("name", "content"),
    [
        (
            checkpoints.LOG_STARTS,
            checkpoints.format_offsets({PLAIN: START_OFFSET, COMPACTED: 10**6}),
        ),
        (checkpoints.CLEAN_SHUTDOWN, b"[" * 100_000),
    ],
    ids=["a start above the end", "deeply nested"],
)
def test_impossible_content_loses_nothing(name: str, content: bytes) -> None:
    before = lived(1)
    before = replace(before, older_disks={1: {f"/node-1/{name}": content}})
    virtual_time.run(try_cell(Place(1, 1, is_running=False), Cell(name, "older"), before))


@pytest.mark.parametrize(
    ("suffix", "kind"),
    [
        (".log", "high base offset of the last batch"),
        (".log", "leader epoch of the last batch"),
        (".log", "records of the last batch"),
        (".log", "cut"),
        (checkpoints.PARTITION_METADATA, "zeroed block"),
        (checkpoints.PARTITION_METADATA, "read error"),
        (FLUSH_MARK, "bit at 40 %"),
        (FLUSH_MARK, "older"),
    ],
)
@pytest.mark.parametrize("name", NAMES, ids=str)
def test_damage_that_a_start_after_a_crash_meets(
    name: TopicPartition, suffix: str, kind: str
) -> None:
    cells = [cell for cell in cells_of(lived(1).disks[1]) if cell.path.startswith(str(name))]
    cell = [cell for cell in cells if cell.path.endswith(suffix) and cell.damage == kind][-1]
    virtual_time.run(try_cell(Place(1, 1, is_running=False, is_killed=True), cell, lived(1)))
