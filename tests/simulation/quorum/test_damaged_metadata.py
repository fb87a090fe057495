"""Damage to the metadata log and the identity files, in whole clusters under the virtual clock."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from raftlog.base.slices import at_once
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.quorum.repair import kept_files
from raftlog.node.quorum.repair.bootstrap_file import check_bootstrap
from raftlog.node.quorum.repair.kept_files import kept_logs
from raftlog.node.quorum.repair.lineage import file_names
from raftlog.node.quorum.repair.survey import survey
from raftlog.node.storage.side_files.identity_files import check_identity
from raftlog.ops.local.nodes.lost_quorum import notes_of
from raftlog.testing.simulation import virtual_time
from tests.simulation.quorum.file_damage import (
    batch_positions,
    field_positions,
    flipped,
    make_unreadable,
    overwrite,
    zeroed,
)
from tests.simulation.quorum.operated import OperatedCluster

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]

LOG = "__cluster_metadata-0"
IDENTITY_FILES = ("meta.properties", "raftlog-directory.json")
SAMPLE_STEP = 9


class Cell(NamedTuple):
    kind_of_file: str  # Its path in the log directory, with N for each number.
    damage: str  # A flipped bit is named by its field.


# Nothing reports these before the start. They lose nothing, or the node notices them in another
# way.
UNREPORTED = {
    Cell("bootstrap.checkpoint", "missing"),
    Cell("raftlog-directory.json", "missing"),
    Cell("raftlog-directory.json", "older"),
    Cell(f"{LOG}/partition.metadata", "missing"),
    Cell(f"{LOG}/raftlog-recovery.json", "missing"),
    Cell(f"{LOG}/raftlog-sync-mark", "missing"),
    Cell(f"{LOG}/raftlog-sync-mark", "older"),
    Cell(f"{LOG}/N.log", "missing"),  # Unless it has entries that no snapshot has.
    Cell(f"{LOG}/N-N.checkpoint", "missing"),  # Unless the log before it is deleted.
    Cell(f"{LOG}/quorum-state", "older"),  # Unless it has another term or vote.
}
OTHER_DAMAGES = ("zeros", "cut", "missing", "older", "unreadable")


async def started(
    *, nodes: int, voters: int | None = None, snapshot_bytes: int = 1500
) -> OperatedCluster:
    settings = {
        "metadata.log.max.record.bytes.between.snapshots": str(snapshot_bytes),
        "log.segment.bytes": "1000000",
    }
    cluster = OperatedCluster(nodes=nodes, voters=voters or nodes, seed=1, settings=settings)
    await cluster.run(*cluster.node_ids)
    await cluster.create("orders", replicas=nodes)
    await cluster.write("orders", b"first")
    await asyncio.sleep(1)
    return cluster


def home(node_id: int) -> str:
    return f"/node-{node_id}"


def files_by_kind(cluster: OperatedCluster, node_id: int) -> dict[str, str]:
    """Return the path of the newest file of each kind that the node has."""
    disk = cluster.disks[node_id]
    names = [
        *IDENTITY_FILES,
        "bootstrap.checkpoint",
        *(f"{LOG}/{name}" for name in file_names(disk, f"{home(node_id)}/{LOG}")),
    ]
    paths = {name: f"{home(node_id)}/{name}" for name in names}
    return {
        re.sub(r"\d{10,}", "N", name): path
        for name, path in paths.items()
        if disk.exists(path) and disk.size(path)
    }


def cells_of(cluster: OperatedCluster, node_id: int) -> Iterator[Cell]:
    for kind, path in files_by_kind(cluster, node_id).items():
        for damage in (*field_positions(path, cluster.disks[node_id].read(path)), *OTHER_DAMAGES):
            yield Cell(kind, damage)


def reported(cluster: OperatedCluster, node_id: int) -> list[str]:
    """Return what `doctor` reports about the files."""
    disk = cluster.disks[node_id]
    place = home(node_id)
    found = at_once(survey(disk, f"{place}/{LOG}", is_thorough=True))
    damages = [
        *found.losses,
        *(
            repair.damage
            for repair in (*found.repairs, *check_identity(disk, place, node_id=node_id))
        ),
    ]
    bootstrap = check_bootstrap(disk, place)
    return [*map(str, damages), *([bootstrap.problem] if bootstrap and bootstrap.problem else [])]


def damage_file(
    cluster: OperatedCluster, node_id: int, cell: Cell, older: dict[str, bytes]
) -> bool:
    """Return False if the node has no such file now, or the damage would not change it."""
    disk = cluster.disks[node_id]
    path = files_by_kind(cluster, node_id).get(cell.kind_of_file)
    if path is None:
        return False
    content = disk.read(path)
    if cell.damage == "missing":
        disk.remove(path)
        return True
    if cell.damage == "unreadable":
        make_unreadable(disk, path)
        return True
    changed = {
        "zeros": zeroed(content, len(content) // 2),
        "cut": content[: len(content) // 2],
        "older": older.get(path, content),
    }
    changed |= {
        field: flipped(content, position)
        for field, position in field_positions(path, content).items()
    }
    overwrite(disk, path, changed.get(cell.damage, content))
    return changed.get(cell.damage, content) != content


def topics_of(image: MetadataImage) -> dict[str, Any]:
    return {
        name: (topic.topic_id, sorted(topic.partitions)) for name, topic in image.topics.items()
    }


async def all_vote(cluster: OperatedCluster) -> None:
    quorums = [cluster.nodes[node_id].controller.quorum for node_id in cluster.voters]
    await cluster.until(
        lambda: (
            len(cluster.active()) == 1
            and not any(quorum.log_status.has_lost_log for quorum in quorums)
        )
    )


async def start_or_recover(cluster: OperatedCluster, node_id: int) -> bool:
    """Start a node, and follow its advice if it refuses. Return True if it did."""
    cluster.ended.pop(node_id, None)
    cluster.start(node_id)
    await cluster.until(lambda: cluster.is_ready(node_id) or node_id in cluster.ended)
    if node_id not in cluster.ended:
        return False
    assert cluster.voters == [node_id]
    assert cluster.ended[node_id].endswith(f"raftlog quorum recover {home(node_id)}")
    await cluster.kill(node_id)
    await cluster.recover(node_id)
    await cluster.run(node_id)
    return True


async def sweep(role: str, *, is_running: bool, step: int) -> None:
    is_single = role in ("single", "recovered")
    cluster = await started(
        nodes={"broker": 2}.get(role, 1 if is_single else 3), voters=1 if role == "broker" else None
    )
    while role == "single" and f"{LOG}/N-N.checkpoint" not in files_by_kind(cluster, 1):
        await cluster.create(f"early-{cluster.newest.offset}", replicas=1)
    if role == "recovered":
        await cluster.create("after-the-snapshot", replicas=1)  # Otherwise the cut loses nothing.
        await cluster.stop(1)
        damage_file(cluster, 1, Cell(f"{LOG}/N.log", "cut"), {})
        assert await start_or_recover(cluster, 1)

    def victim() -> int:
        (leader,) = cluster.active()
        return next(
            node_id
            for node_id in cluster.node_ids
            if (node_id == leader) == (role not in ("follower", "broker"))
        )

    values = [b"first"]
    cells = list(cells_of(cluster, victim()))
    assert len({cell.kind_of_file for cell in cells}) == {"broker": 2, "recovered": 10}.get(
        role, 9
    ), "the manual's table lacks a file"
    for number, cell in list(enumerate(cells))[::step]:
        node_id = victim()
        disk = cluster.disks[node_id]
        older = {path: disk.read(path) for path in files_by_kind(cluster, node_id).values()}
        if cell.damage in OTHER_DAMAGES:
            await cluster.create(f"topic-{number}", replicas=1)
            await asyncio.sleep(1)
        expected = topics_of(cluster.nodes[node_id].image)
        if not is_running:
            await cluster.stop(node_id)
        is_damaged = damage_file(cluster, node_id, cell, older)
        must_be_found = is_damaged and cell not in UNREPORTED
        if not is_running:
            assert reported(cluster, node_id) or not must_be_found, cell
            is_recovered = await start_or_recover(cluster, node_id)
            assert not is_recovered or cell.damage in OTHER_DAMAGES, (
                f"a flipped bit needs no operator: {cell}"
            )
        await all_vote(cluster)
        found = await cluster.nodes[node_id].scrub_metadata()
        assert all(damage.is_repaired for damage in found), cell
        assert found or not must_be_found or (not is_running and is_recovered), cell
        assert not reported(cluster, node_id), cell
        assert not await cluster.nodes[node_id].scrub_metadata(), cell
        assert topics_of(cluster.nodes[node_id].image) == expected, cell
        values.append(b"%d" % number)
        await cluster.write("orders", values[-1])
        disk.on_operation = None
    for node_id in cluster.node_ids:  # What a scrub has written must be good for a start.
        await cluster.kill(node_id)
    await cluster.run(*cluster.node_ids)
    assert await cluster.read("orders") == values


@pytest.mark.parametrize(
    "step", [SAMPLE_STEP, pytest.param(1, marks=pytest.mark.soak)], ids=["sample", "all"]
)
@pytest.mark.parametrize("state", ["running", "stopped"])
@pytest.mark.parametrize("role", ["leader", "follower", "single", "recovered", "broker"])
def test_each_file_with_each_kind_of_damage(role: str, state: str, step: int) -> None:
    virtual_time.run(sweep(role, is_running=state == "running", step=step))


def zero_batch_with(
    cluster: OperatedCluster, node_id: int, text: bytes, kind: str = "N.log"
) -> None:
    """Destroy the first batch that has some bytes."""
    disk = cluster.disks[node_id]
    path = files_by_kind(cluster, node_id)[f"{LOG}/{kind}"]
    content = disk.read(path)
    bounds = [*batch_positions(content), len(content)]
    start = max(position for position in bounds if position <= content.index(text))
    end = bounds[bounds.index(start) + 1]
    overwrite(disk, path, content[:start] + bytes(end - start) + content[end:])


def test_a_damaged_voter_does_not_elect_a_leader_that_lacks_entries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        cluster = await started(nodes=3, snapshot_bytes=10**6)
        await cluster.kill(3)
        await cluster.create("later", replicas=2)
        await asyncio.sleep(1)
        await cluster.kill(1)
        await cluster.kill(2)
        zero_batch_with(cluster, 2, b"later")
        cluster.start(2)
        cluster.start(3)
        await asyncio.sleep(20)
        assert cluster.active() == []
        await cluster.run(1)
        await all_vote(cluster)
        await cluster.until(
            lambda: all("later" in node.image.topics for node in cluster.nodes.values())
        )
        assert len(kept_logs(cluster.disks[2], f"{home(2)}/{LOG}")) == 1
        await cluster.nodes[2].scrub_metadata()
        assert kept_logs(cluster.disks[2], f"{home(2)}/{LOG}")
        monkeypatch.setattr(kept_files, "KEPT_DAYS", 0)
        await cluster.nodes[2].scrub_metadata()
        assert not kept_logs(cluster.disks[2], f"{home(2)}/{LOG}")

    virtual_time.run(main())


def test_the_logs_of_all_voters_are_damaged() -> None:
    async def main() -> None:
        cluster = await started(nodes=3, snapshot_bytes=10**6)
        for node_id in cluster.voters:
            await cluster.kill(node_id)
            zero_batch_with(cluster, node_id, b"orders")
        for node_id in cluster.voters:
            cluster.start(node_id)
        await asyncio.sleep(20)
        assert cluster.active() == []
        for node_id in cluster.voters:
            await cluster.kill(node_id)
        plan = await cluster.plan(1, 2, 3)
        assert (plan.rebuilt_topics, plan.lost) == (["orders"], [])
        await cluster.recover(1, 2, 3)
        await cluster.run(1, 2, 3)
        await cluster.until(lambda: cluster.voters_of(2).ids == {1, 2, 3})
        assert await cluster.read("orders") == [b"first"]

    virtual_time.run(main())


@pytest.mark.parametrize("lost", [b"metadata.version", b"PLAINTEXT", b"orders", b"later"])
def test_the_only_controller_keeps_its_topics(lost: bytes) -> None:
    async def main() -> None:
        cluster = await started(nodes=1, snapshot_bytes=10**6)
        await cluster.create("later", replicas=1)
        await cluster.write("later", b"second")
        before = cluster.nodes[1].image
        await cluster.kill(1)
        zero_batch_with(cluster, 1, lost)
        path = files_by_kind(cluster, 1)[f"{LOG}/N.log"]
        damaged = cluster.disks[1].read(path)
        plan = await cluster.plan(1)
        assert len(plan.log.gaps) == 1
        assert "it has lost the changes at offsets" in " ".join(notes_of(plan))
        assert plan.rebuilt_topics == [
            name for name in ("orders", "later") if name.encode() == lost
        ]
        assert await start_or_recover(cluster, 1)
        after = cluster.nodes[1].image
        assert (topics_of(after), after.metadata_version) == (
            topics_of(before),
            before.metadata_version,
        )
        assert after.topic_configs("orders")["retention.ms"] == "-1"
        assert [await cluster.read(name) for name in ("orders", "later")] == [
            [b"first"],
            [b"second"],
        ]
        assert (
            cluster.disks[1].read(path.replace(LOG, f"{LOG}/before-recovery-{before.offset}"))
            == damaged
        )

    virtual_time.run(main())


def test_the_only_controller_has_lost_its_snapshots() -> None:
    async def main() -> None:
        cluster = await started(nodes=1, snapshot_bytes=300)
        for number in range(5):
            await cluster.create(f"topic-{number}", replicas=1)
        await asyncio.sleep(1)
        before = topics_of(cluster.nodes[1].image)
        await cluster.stop(1)
        while (path := files_by_kind(cluster, 1).get(f"{LOG}/N-N.checkpoint")) is not None:
            cluster.disks[1].remove(path)
        assert (await cluster.plan(1)).log.has_lost_snapshot
        assert await start_or_recover(cluster, 1)
        assert topics_of(cluster.nodes[1].image) == before
        assert await cluster.read("orders") == [b"first"]

    virtual_time.run(main())


def test_the_only_controller_has_lost_its_whole_log() -> None:
    async def main() -> None:
        cluster = await started(nodes=1)
        before = topics_of(cluster.nodes[1].image)
        await cluster.stop(1)
        cluster.disks[1].remove_tree(f"{home(1)}/{LOG}")
        assert "The whole log is missing" in " ".join(notes_of(await cluster.plan(1)))
        await cluster.recover(1)
        await cluster.run(1)
        assert topics_of(cluster.nodes[1].image) == before
        assert await cluster.read("orders") == [b"first"]

    virtual_time.run(main())


def test_a_new_broker_gets_no_damaged_snapshot() -> None:
    async def main() -> None:
        cluster = OperatedCluster(
            nodes=2,
            voters=1,
            seed=1,
            settings={"metadata.log.max.record.bytes.between.snapshots": "100"},
        )
        await cluster.run(1)
        await cluster.create("orders", replicas=1)
        await asyncio.sleep(1)
        disk = cluster.disks[1]
        path = files_by_kind(cluster, 1)[f"{LOG}/N-N.checkpoint"]
        overwrite(disk, path, disk.read(path).replace(b"orders", b"others"))
        await cluster.run(2)
        assert list(cluster.nodes[2].image.topics) == ["orders"]
        assert [
            (damage.path, damage.is_repaired) for damage in await cluster.nodes[1].scrub_metadata()
        ] == [(path, True)]

    virtual_time.run(main())


def test_a_damaged_voter_whose_settings_name_only_itself_does_not_lead_alone() -> None:
    async def main() -> None:
        cluster = OperatedCluster(
            nodes=3,
            voters=3,
            seed=1,
            settings={"metadata.log.max.record.bytes.between.snapshots": "1000000"},
        )
        await cluster.run(1, 2, 3)
        await cluster.create("orders")
        await asyncio.sleep(1)
        await cluster.kill(1)
        zero_batch_with(cluster, 1, b"orders")
        cluster.own_settings[1] = {
            "controller.quorum.voters": f"1@127.0.0.1:{cluster.ports_of(1)[1]}"
        }
        await cluster.run(1)
        await all_vote(cluster)
        assert cluster.voters_of(1).ids == {1, 2, 3}
        assert "orders" in cluster.nodes[1].image.topics

    virtual_time.run(main())


def test_a_clock_that_is_ahead_removes_no_kept_files() -> None:
    async def main() -> None:
        cluster = await started(nodes=1)
        await cluster.stop(1)
        disk = cluster.disks[1]
        clock = cluster.clocks[1]
        folder = kept_files.folder_for_files(disk, f"{home(1)}/{LOG}", now_ms=clock.wall_ms())
        clock.skew_ms = 2 * kept_files.KEPT_DAYS * 86_400_000
        await cluster.run(1)
        await cluster.nodes[1].scrub_metadata()
        assert disk.exists(folder)

    virtual_time.run(main())
