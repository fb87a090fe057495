"""Whole nodes whose disks fail, vanish or are replaced, and the acceptance of new disks."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import shutil
from pathlib import Path

import pytest
from whole_node import (
    TIMEOUT_MS,
    ask,
    create,
    environment,
    fetch_values,
    produce,
    running,
    settings,
)

from raftlog.base.errors import RaftlogError, StorageError
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.messages import ApiKey
from raftlog.node.server.node import Node
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.side_files import inventory
from tests.waiting import until


def test_a_node_goes_on_without_a_failed_directory_and_uses_it_again_after_a_restart(
    tmp_path: Path,
) -> None:
    """The directory is moved away, and a file takes its place."""
    disk = tmp_path / "b"
    away = tmp_path / "away"
    node_settings = settings(
        tmp_path,
        log_dirs=f"{tmp_path}/a,{disk}",
        replica_high_watermark_checkpoint_interval_ms="20",
    )

    async def main() -> None:
        async with running(node_settings) as node:
            assert node.logs is not None
            for topic in ("kept", "lost"):
                await create(node, topic)
                assert await produce(node, topic, b"one") == 0
            assert TopicPartition("lost", 0) in node.logs.directories[1].logs
            disk.rename(away)
            disk.write_text("not a directory")
            # If the node has not noticed yet, this makes it write a checkpoint.
            with contextlib.suppress(AssertionError):
                await produce(node, "lost", b"two")
            await node.metadata.wait_for(
                lambda image: image.topics["lost"].partitions[0].leader == -1, timeout_ms=60_000
            )
            assert [directory.path for directory in node.logs.offline] == [str(disk)]
            assert await produce(node, "kept", b"two") == 1
            assert not node.failed.done()
        async with running(node_settings) as node:  # The disk is still out of reach.
            assert await produce(node, "kept", b"three") == 2
            assert node.image.topics["lost"].partitions[0].leader == -1
        disk.unlink()
        away.rename(disk)
        async with running(node_settings) as node:
            assert await fetch_values(node, "kept") == [b"one", b"two", b"three"]
            assert (await fetch_values(node, "lost"))[0] == b"one"

    asyncio.run(main())


def test_the_only_replica_waits_for_its_disk_and_then_needs_no_unclean_election(
    tmp_path: Path,
) -> None:
    both = settings(tmp_path, log_dirs=f"{tmp_path}/a,{tmp_path}/b")

    async def main() -> None:
        async with running(both) as node:
            for topic in ("kept", "lost"):
                await create(node, topic)
                assert await produce(node, topic, b"one") == 0
        async with running(dataclasses.replace(both, log_dirs=(f"{tmp_path}/a",))) as node:
            assert await produce(node, "kept", b"two") == 1
            assert node.image.topics["lost"].partitions[0].leader == -1
            assert not (tmp_path / "a" / "lost-0").exists()
        async with running(
            dataclasses.replace(both, log_dirs=(*both.log_dirs, f"{tmp_path}/added"))
        ) as node:
            assert await fetch_values(node, "lost") == [b"one"]

    asyncio.run(main())


@pytest.mark.parametrize("is_back", [True, False], ids="is_back={}".format)
def test_the_source_of_a_move_leads_only_by_unclean_election(tmp_path: Path, is_back: bool) -> None:
    """The source is put back, as if a backup had held it until the stop."""
    source = tmp_path / "a" / "t-0"
    disk = tmp_path / "b"
    both = settings(tmp_path, log_dirs=f"{tmp_path}/a,{disk}", log_flush_interval_messages="1")

    async def main() -> None:
        async with running(both) as node:
            assert node.broker is not None
            await create(node, "t")
            assert await produce(node, "t", b"one") == 0
            shutil.copytree(source, tmp_path / "held")
            node.broker.replicas.moves.move(TopicPartition("t", 0), str(disk))
            await node.broker.replicas.moves.settled()
            assert await produce(node, "t", b"two") == 1
        (tmp_path / "held").rename(source)
        disk.rename(tmp_path / "away")
        disk.write_text("not a directory")
        async with running(both) as node:
            assert node.broker is not None
            assert node.broker.replicas.is_offline(TopicPartition("t", 0))
            assert node.image.topics["t"].partitions[0].leader == -1
        disk.unlink()
        (tmp_path / "away").rename(disk)
        async with running(
            both if is_back else dataclasses.replace(both, log_dirs=both.log_dirs[:1])
        ) as node:
            if not is_back:
                await node.metadata.wait_for(
                    lambda image: (
                        image.topics["t"].partitions[0].directories[0]
                        in image.brokers[1].directories
                    ),
                    timeout_ms=TIMEOUT_MS,
                )
                assert node.image.topics["t"].partitions[0].leader == -1
                await ask(
                    node,
                    ApiKey.ELECT_LEADERS,
                    {"election_type": 1, "topic_partitions": None, "timeout": TIMEOUT_MS},
                )
            await node.metadata.wait_for(
                lambda image: image.topics["t"].partitions[0].leader == 1, timeout_ms=TIMEOUT_MS
            )
            assert await fetch_values(node, "t") == ([b"one", b"two"] if is_back else [b"one"])

    asyncio.run(main())


def test_a_stale_clone_of_a_disk_leads_only_by_unclean_election(tmp_path: Path) -> None:
    both = settings(
        tmp_path, log_dirs=f"{tmp_path}/a,{tmp_path}/b", log_flush_interval_messages="1"
    )

    async def main() -> None:
        async with running(both) as node:
            for topic in ("kept", "old"):
                await create(node, topic)
                assert await produce(node, topic, b"one") == 0
        shutil.copytree(tmp_path / "b", tmp_path / "copy")
        async with running(both) as node:
            assert await produce(node, "old", b"two") == 1
        shutil.rmtree(tmp_path / "b")
        (tmp_path / "copy").rename(tmp_path / "b")
        for _ in range(2):  # A restart does not make the node forget it.
            async with running(both) as node:
                assert await fetch_values(node, "kept") == [b"one"]
                assert node.image.topics["old"].partitions[0].leader == -1
        async with running(both) as node:
            await ask(
                node,
                ApiKey.ELECT_LEADERS,
                {"election_type": 1, "topic_partitions": None, "timeout": TIMEOUT_MS},
            )
            await node.metadata.wait_for(
                lambda image: image.topics["old"].partitions[0].leader == 1, timeout_ms=TIMEOUT_MS
            )
            assert await fetch_values(node, "old") == [b"one"]

    asyncio.run(main())


@pytest.mark.parametrize("place", ["data", "metadata"])
def test_the_only_controller_does_not_begin_again_without_its_metadata_log(
    tmp_path: Path, place: str
) -> None:
    node_settings = settings(tmp_path / "data", metadata_log_dir=str(tmp_path / place))
    log = tmp_path / place / "__cluster_metadata-0"

    async def main() -> None:
        async with running(node_settings) as node:
            await create(node, "events")
            assert await produce(node, "events", b"one") == 0
        log.rename(tmp_path / "away")
        if place != "data":  # An acceptance from before the last start, which a mount has hidden.
            (tmp_path / place / "raftlog-accept").touch()
            os.utime(tmp_path / place / "raftlog-accept", (1, 1))
        with pytest.raises(StorageError, match=r"has no metadata log.*raftlog disk accept"):
            await Node(node_settings, environment()).start()
        (tmp_path / "away").rename(log)
        async with running(node_settings) as node:
            assert await fetch_values(node, "events") == [b"one"]

    asyncio.run(main())


def test_a_start_that_fails_does_not_void_the_acceptance_of_the_metadata_directory(
    tmp_path: Path,
) -> None:
    node_settings = settings(tmp_path / "data", metadata_log_dir=str(tmp_path / "metadata"))

    async def main() -> None:
        async with running(node_settings) as node:
            await create(node, "events")
        shutil.rmtree(tmp_path / "metadata" / "__cluster_metadata-0")
        inventory.accept(OsFiles(), str(tmp_path / "metadata"))
        async with await asyncio.start_server(print, "127.0.0.1", node_settings.voters[0].port):
            with pytest.raises(RaftlogError, match="in use"):
                await Node(node_settings, environment()).start()
        assert not (tmp_path / "metadata" / "__cluster_metadata-0").exists(), (
            "below a mount, only an acceptance can become void"
        )
        async with running(node_settings):
            assert not (tmp_path / "metadata" / "raftlog-accept").exists(), "it applies once"

    asyncio.run(main())


def test_the_only_replica_leads_after_a_crash_and_closes_its_lost_end(tmp_path: Path) -> None:
    one_disk = settings(tmp_path, log_dirs=f"{tmp_path}/a")

    async def main() -> None:
        async with running(one_disk) as node:
            await create(node, "lost")
            assert await produce(node, "lost", b"one") == 0
        (tmp_path / "a" / ".kafka_cleanshutdown").unlink()
        next((tmp_path / "a" / "lost-0").glob("*.log")).write_bytes(b"")
        async with running(one_disk) as node:
            assert await produce(node, "lost", b"two") == 1
            (closed,) = node.logs.get(TopicPartition("lost", 0)).damage.ranges
            assert (closed.start_offset, closed.end_offset) == (0, 1)

    asyncio.run(main())


@pytest.mark.parametrize("damage", ["copy without an inventory", "vanished, then a new disk"])
def test_a_log_that_has_lost_records_leads_only_by_unclean_election(
    tmp_path: Path, damage: str
) -> None:
    both = settings(tmp_path, log_dirs=f"{tmp_path}/a,{tmp_path}/b")
    disk = tmp_path / "b"

    async def main() -> None:
        async with running(both) as node:
            for topic in ("kept", "lost"):
                await create(node, topic)
                assert await produce(node, topic, b"one") == 0
        (disk / ".kafka_cleanshutdown").unlink()
        if damage == "copy without an inventory":
            (disk / "raftlog-directory.json").unlink()
        else:
            shutil.rmtree(disk / "lost-0")
            async with running(both) as node:
                await node.metadata.wait_for(
                    lambda image: image.topics["lost"].partitions[0].directories[0].int == 2,
                    timeout_ms=TIMEOUT_MS,
                )
            shutil.rmtree(disk)
            disk.mkdir()
            (disk / "raftlog-accept").touch()
        async with running(both) as node:
            assert await fetch_values(node, "kept") == [b"one"]
            assert node.logs is not None
            assert node.logs.log_trust.untrusted == {TopicPartition("lost", 0)}
            assert node.image.topics["lost"].partitions[0].leader == -1

    asyncio.run(main())


def test_an_acceptance_on_a_bare_mount_point_does_not_outlast_the_next_start(
    tmp_path: Path,
) -> None:
    both = settings(tmp_path, log_dirs=f"{tmp_path}/a,{tmp_path}/b")
    disk = tmp_path / "b"

    async def main() -> None:
        async with running(both):
            pass
        shutil.rmtree(disk)
        disk.mkdir()
        (disk / "raftlog-accept").touch()
        os.utime(disk / "raftlog-accept", (1, 1))
        with pytest.raises(StorageError, match="raftlog disk accept"):
            await Node(both, environment()).start()

    asyncio.run(main())


def test_disks_in_another_order_or_twice_are_refused_and_foreign_files_stay(tmp_path: Path) -> None:
    both = settings(tmp_path, log_dirs=f"{tmp_path}/a,{tmp_path}/b")
    (tmp_path / "a" / "to-delete").mkdir(parents=True)
    foreign = [tmp_path / "a" / "to-delete" / "notes", tmp_path / "a" / "core-4711"]
    for path in foreign:
        path.write_text("mine")

    async def main() -> None:
        async with running(both) as node:
            await create(node, "events")
        assert all(path.exists() for path in foreign)
        shutil.copytree(tmp_path / "b", tmp_path / "c")
        for order, problem in (
            ("ba", "the metadata log is in"),
            ("abc", "copies of one log directory"),
        ):
            with pytest.raises(StorageError, match=problem):
                await Node(
                    dataclasses.replace(
                        both, log_dirs=tuple(f"{tmp_path}/{name}" for name in order)
                    ),
                    environment(),
                ).start()

    asyncio.run(main())


def content_of(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


@pytest.mark.parametrize("lost", ["data", "metadata"])
def test_a_node_stops_and_leaves_alone_what_has_replaced_its_directory(
    tmp_path: Path, lost: str
) -> None:
    node_settings = settings(tmp_path / "data", metadata_log_dir=str(tmp_path / "metadata"))
    place = tmp_path / lost

    async def main() -> None:
        async with running(node_settings) as node:
            await create(node, "t")
            assert await produce(node, "t", b"one") == 0
            await checkpoint_of("t", tmp_path / "data")
            move_away(place)
            shutil.copytree(tmp_path / "away", place)
            before = content_of(place)
            reason = await asyncio.wait_for(node.failed, TIMEOUT_MS / 1000)
            assert f"{place} was deleted, moved or replaced" in reason
            assert node.has_lost_directory
            assert node.is_refused
        assert content_of(place) == before

    asyncio.run(main())


async def checkpoint_of(topic: str, directory: Path) -> None:
    """Wait for the checkpoint of a new topic. A write that a thread has begun is not stopped."""
    path = directory / "recovery-point-offset-checkpoint"
    await until(lambda: path.exists() and f"\n{topic} 0 " in path.read_text())


def test_a_write_that_fails_first_names_the_lost_directory(tmp_path: Path) -> None:
    place = tmp_path / "data"

    async def main() -> None:
        async with running(settings(place)) as node:
            move_away(place)
            node.fail("can't write a file")
            assert f"{place} was deleted, moved or replaced" in node.failed.result()
            assert node.has_lost_directory

    asyncio.run(main())


def move_away(directory: Path) -> None:
    try:
        directory.rename(directory.with_name("away"))
    except PermissionError:
        pytest.skip("Windows does not rename a directory with open files")


def test_a_stop_just_after_the_loss_of_the_directory_writes_nothing(tmp_path: Path) -> None:
    place = tmp_path / "data"

    async def main() -> None:
        async with running(settings(place)) as node:
            await create(node, "t")
            await checkpoint_of("t", place)
            move_away(place)
            place.mkdir()
        assert not content_of(place)

    asyncio.run(main())


@pytest.mark.parametrize("flushes", [{}, {"log_flush_interval_messages": "1"}], ids=str)
def test_a_write_to_a_lost_directory_is_refused_at_once_and_the_other_disk_continues(
    tmp_path: Path, flushes: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.node.server.node.DIRECTORY_CHECK_INTERVAL_S", 3600)
    both = settings(tmp_path, log_dirs=f"{tmp_path}/a,{tmp_path}/b", **flushes)

    async def main() -> None:
        async with running(both) as node:
            for topic in ("kept", "lost"):
                await create(node, topic)
                assert await produce(node, topic, b"one") == 0
            await checkpoint_of("lost", tmp_path / "b")
            move_away(tmp_path / "b")
            shutil.copytree(tmp_path / "away", tmp_path / "b")
            before = content_of(tmp_path / "b")
            await asyncio.sleep(0.002)  # The writes of one millisecond share a check.
            with pytest.raises(AssertionError):
                await produce(node, "lost", b"two")
            assert await produce(node, "kept", b"two") == 1
            assert not node.failed.done()
        assert content_of(tmp_path / "b") == before

    asyncio.run(main())
