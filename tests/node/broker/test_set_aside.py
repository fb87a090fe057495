"""Replication never destroys records that may have been committed.

It sets no records aside after clean elections.
"""

from __future__ import annotations

import asyncio
import json
import pathlib
import shutil
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from replica_harness import T0, TOPIC_ID, Broker, Controller, batch, brokers, values_of

from raftlog.base.environment import Space
from raftlog.base.errors import StorageError
from raftlog.base.ids import TopicPartition, format_uuid
from raftlog.node.broker.replication.set_aside import cancelled_moves, set_aside
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage, difference
from raftlog.node.core.metadata.replay import apply_batch
from raftlog.node.storage.directories import set_aside_logs
from raftlog.node.storage.directories.directory_names import unused_name, unused_stem
from raftlog.node.storage.directories.removed_logs import RemovedLogs
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.waiting import WAIT_S, until

pytestmark = pytest.mark.failover

Story = Callable[[Controller, Broker, Broker], Awaitable[None]]
TWO_DISKS = "{0}/broker-{{node}}/a,{0}/broker-{{node}}/b"


def run(path: pathlib.Path, story: Story, overrides: dict[str, str] | None = None) -> None:
    """Run a story on two brokers that both have the record `a`. Broker 1 leads."""

    async def main() -> None:
        async with brokers(path, 2, {"replica.fetch.backoff.ms": "20", **(overrides or {})}) as (
            controller,
            (one, two),
        ):
            controller.create_topic("t", (1, 2))
            await one.manager.append(T0, batch("a"), acks=-1, timeout_ms=60_000)
            await story(controller, one, two)

    asyncio.run(main())


def kept(path: pathlib.Path) -> list[str]:
    return [
        value
        for segment in sorted(path.glob("**/aside+*-stray/*.log"))
        for value in values_of(segment.read_bytes())
    ]


def count(path: pathlib.Path, pattern: str) -> int:
    return len(list(path.glob(pattern)))


def as_snapshot(image: MetadataImage) -> MetadataImage:
    return apply_batch(
        MetadataImage(), image.snapshot_records(), offset=image.offset, epoch=image.epoch
    )[0]


async def die_with_tail(controller: Controller, one: Broker) -> None:
    """Broker 1 dies with a record that only it has, above its high watermark."""
    one.manager.append(T0, batch("tail"), acks=1, timeout_ms=60_000)
    one.manager.abandon()
    await one.kill()
    controller.fence(1)


async def rejoin(path: pathlib.Path, controller: Controller, two: Broker) -> Broker:
    one = await Broker(path, 1, controller).join(epoch=21)
    await until(lambda: 1 in controller.image.partition(T0).isr and one.values() == two.values())
    return one


def test_a_follower_reads_its_producers_in_slices_before_it_truncates(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.node.storage.log.removal.REREAD_AT_ONCE_BYTES_MAX", 0)
    monkeypatch.setattr(
        "raftlog.node.core.log.producers.ProducerStates.can_truncate", lambda *_: False
    )
    monkeypatch.delattr("raftlog.node.storage.log.removal.LogRemovals._reread_producers")

    async def story(controller: Controller, one: Broker, two: Broker) -> None:
        await die_with_tail(controller, one)
        controller.change(0, leader=2, isr=(2,))
        two.manager.append(T0, batch("b"), acks=-1, timeout_ms=60_000)
        assert (await rejoin(tmp_path, controller, two)).values() == ["a", "b"]
        assert not kept(tmp_path)

    run(tmp_path, story)


def elect_uncleanly(controller: Controller) -> None:
    controller.change(0, leader=2, isr=(2,), leader_recovery_state=r.RECOVERING)
    controller.change(0, leader_recovery_state=r.RECOVERED)


@pytest.mark.parametrize(
    "election",
    [
        "clean",
        "clean after a snapshot",
        "unclean",
        "unclean, then clean",
        "hidden",
        "restarted in the ISR",
    ],
)
def test_a_tail_above_the_high_watermark_is_kept_unless_the_election_is_known_to_be_clean(
    tmp_path: pathlib.Path, election: str
) -> None:
    async def story(controller: Controller, one: Broker, two: Broker) -> None:
        await die_with_tail(controller, one)
        if election == "clean after a snapshot":
            controller.image = as_snapshot(controller.image)
        if election == "restarted in the ISR":
            await two.close()
            two = await Broker(tmp_path, 2, controller).join(epoch=12)
        if election.startswith("unclean"):
            elect_uncleanly(controller)
        if election != "unclean":
            controller.change(0, leader=2, isr=(2,))
        if election == "hidden":
            controller.image = as_snapshot(controller.image)
        two.manager.append(T0, batch("b"), acks=1, timeout_ms=60_000)
        one = await rejoin(tmp_path, controller, two)
        assert one.values() == ["a", "b"]
        assert kept(tmp_path) == ([] if election.startswith("clean") else ["tail"])
        assert [
            (entry.aside.start_offset, entry.aside.end_offset)
            for entry in one.manager.aside.entries()
        ] == [(1, 2)] * len(kept(tmp_path))

    run(tmp_path, story)


def test_a_leader_that_has_lost_its_log_does_not_empty_the_follower_for_good(
    tmp_path: pathlib.Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def story(controller: Controller, one: Broker, two: Broker) -> None:
        await one.kill()
        shutil.rmtree(tmp_path / "broker-1")
        controller.change(0, leader=-1, isr=(1,))
        await Broker(tmp_path, 1, controller).join(epoch=21)
        controller.change(0, leader=1)
        await until(lambda: two.values() == [])
        assert kept(tmp_path) == ["a"]
        await two.close()
        two = await Broker(tmp_path, 2, controller).join(epoch=22)
        await until(two.manager.aside.entries)

    run(tmp_path, story)
    errors = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert len(errors) == 2
    assert all("t-0: offsets 0 to 0" in text and "raftlog log restore" in text for text in errors)


@pytest.mark.parametrize("start_offset", [1, 2, 3], ids=["inside", "at the end", "beyond"])
@pytest.mark.parametrize("is_unclean", [False, True], ids="is_unclean={}".format)
def test_a_log_that_has_no_record_in_common_with_the_leaders(
    tmp_path: pathlib.Path, is_unclean: bool, start_offset: int
) -> None:
    async def story(controller: Controller, one: Broker, two: Broker) -> None:
        await die_with_tail(controller, one)
        controller.change(
            0, leader=2, isr=(2,), leader_recovery_state=r.RECOVERING if is_unclean else -1
        )
        for value in "bcd":
            two.manager.append(T0, batch(value), acks=1, timeout_ms=60_000)
        two.manager.delete_records(T0, start_offset, timeout_ms=60_000)
        assert (await rejoin(tmp_path, controller, two)).values() == list("abcd")[start_offset:]
        assert kept(tmp_path) == (["a", "tail"] if is_unclean else [])
        assert count(tmp_path, "*/aside+*") == is_unclean

    run(tmp_path, story)


@pytest.mark.parametrize("fault", ["no space", "failed write"])
def test_without_room_nothing_is_truncated_until_there_is_room(
    tmp_path: pathlib.Path, fault: str
) -> None:
    async def story(controller: Controller, one: Broker, two: Broker) -> None:
        await die_with_tail(controller, one)
        elect_uncleanly(controller)
        one = Broker(tmp_path, 1, controller)
        files: Any = one.environment.files
        real_open = files.open

        async def no_space(_path: str) -> Space:
            return Space(1 << 30, 1000)

        def failing_open(path: str, *, create: bool = False) -> Any:
            if "aside+" in path:
                raise StorageError("No space left on device")
            return real_open(path, create=create)

        vars(files).update(
            {"space_later": no_space} if fault == "no space" else {"open": failing_open}
        )
        await one.join(epoch=21)
        await until(lambda: one.manager.aside.waiting)
        assert one.values() == ["a", "tail"]
        assert one.manager.offline_count == 1
        assert controller.image.partition(T0).isr == (2,)
        vars(files).clear()
        await until(lambda: 1 in controller.image.partition(T0).isr)
        assert (one.values(), kept(tmp_path), one.manager.offline_count) == (["a"], ["tail"], 0)
        assert not count(tmp_path, "*/*-delete")

    run(tmp_path, story)


@pytest.mark.parametrize("is_running", [False, True], ids="is_running={}".format)
@pytest.mark.parametrize("is_unclean", [False, True], ids="is_unclean={}".format)
def test_a_replica_that_is_moved_away_keeps_the_only_log(
    tmp_path: pathlib.Path, is_unclean: bool, is_running: bool
) -> None:
    async def story(controller: Controller, one: Broker, _two: Broker) -> None:
        if is_running:
            one.manager.append(T0, batch("tail"), acks=1, timeout_ms=60_000)
        else:
            await die_with_tail(controller, one)
        controller.change(
            0,
            leader=2,
            isr=(2,),
            replicas=(2,),
            leader_recovery_state=r.RECOVERING if is_unclean else -1,
        )
        if not is_running:
            one = await Broker(tmp_path, 1, controller).join(epoch=21)
        await one.manager.aside.settled()
        assert one.log() is None
        assert kept(tmp_path) == (["a", "tail"] if is_unclean else [])
        assert count(tmp_path, "*/*/aside.json") == is_unclean

    run(tmp_path, story)


@pytest.mark.parametrize(("is_unclean", "level"), [(False, "WARNING"), (True, "ERROR")])
def test_the_log_of_a_moved_replica_is_reported_alike_after_a_restart(
    tmp_path: pathlib.Path, caplog: pytest.LogCaptureFixture, is_unclean: bool, level: str
) -> None:
    async def story(controller: Controller, one: Broker, _two: Broker) -> None:
        recovery_state = r.RECOVERING if is_unclean else -1
        controller.change(
            0, leader=2, isr=(2,), replicas=(2, 3), leader_recovery_state=recovery_state
        )
        await one.manager.aside.settled()
        await one.close()
        one = await Broker(tmp_path, 1, controller).join(epoch=21)
        await one.manager.aside.settled()

    run(tmp_path, story)
    (description,) = tmp_path.glob("*/*/aside.json")
    assert json.loads(description.read_text())["moved_epoch"] == 0
    reports = [record for record in caplog.records if "moved away" in record.getMessage()]
    assert [record.levelname for record in reports] == [level, level]


@pytest.mark.parametrize("leader", ["runs", "is dead", "has lost its log"])
def test_a_cancelled_move_deletes_its_log_only_if_the_single_replica_has_the_records(
    tmp_path: pathlib.Path, leader: str
) -> None:
    async def story(controller: Controller, one: Broker, two: Broker) -> None:
        controller.change(
            0, leader=1, isr=(1,), replicas=(2, 1), adding_replicas=(2,), removing_replicas=(1,)
        )
        if leader != "runs":
            await one.kill()
        if leader == "has lost its log":
            shutil.rmtree(tmp_path / "broker-1")
            await Broker(tmp_path, 1, controller).join(epoch=21)
        controller.change(0, isr=(1,), replicas=(1,), adding_replicas=(), removing_replicas=())
        await two.manager.aside.settled()
        assert two.log() is None
        assert kept(tmp_path) == ([] if leader == "runs" else ["a"])
        assert (
            len(two.manager.aside.report().kept)
            == count(tmp_path, "*/*/aside.json")
            == (leader != "runs")
        )

    run(tmp_path, story)


@pytest.mark.parametrize("is_answered", [False, True], ids="is_answered={}".format)
def test_a_stop_right_after_a_cancelled_move_leaves_nothing_set_aside(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, is_answered: bool
) -> None:
    # On a busy machine, the leader's answer may take longer than a stop waits.
    monkeypatch.setattr(set_aside, "CLOSE_WAIT_S", WAIT_S)
    monkeypatch.setattr(cancelled_moves, "TIMEOUT_MS", round(1000 * WAIT_S))

    async def story(controller: Controller, _one: Broker, two: Broker) -> None:
        controller.change(
            0, leader=1, isr=(1,), replicas=(2, 1), adding_replicas=(2,), removing_replicas=(1,)
        )
        controller.change(0, isr=(1,), replicas=(1,), adding_replicas=(), removing_replicas=())
        if is_answered:  # The stop comes between the leader's answer and the deletion.
            while two.manager.aside._cancelled.waiting:  # noqa: ASYNC110 - The stop must come in the next turn of the loop.
                await asyncio.sleep(0)
            await two.manager.aside.close()
        await two.close()
        assert kept(tmp_path) == []

    run(tmp_path, story)


def test_a_replica_that_has_caught_up_after_an_unclean_election_is_deleted_when_it_moves(
    tmp_path: pathlib.Path,
) -> None:
    async def story(controller: Controller, one: Broker, _two: Broker) -> None:
        elect_uncleanly(controller)
        await until(lambda: 1 in controller.image.partition(T0).isr)
        controller.change(0, leader=2, isr=(2,), replicas=(2,))
        assert one.log() is None
        assert kept(tmp_path) == []

    run(tmp_path, story)


@pytest.mark.parametrize("is_running", [False, True], ids="is_running={}".format)
@pytest.mark.parametrize("event", ["deleted", "forgotten", "forgotten and created again"])
def test_only_a_request_deletes_a_topics_logs(
    tmp_path: pathlib.Path, event: str, is_running: bool
) -> None:
    async def story(controller: Controller, one: Broker, two: Broker) -> None:
        await two.close()
        before = controller.image
        controller.hidden.add(1)
        controller.commit(r.RemoveTopicRecord(topic_id=TOPIC_ID))
        if event != "deleted":
            controller.image = as_snapshot(controller.image)
        if event.endswith("again"):
            controller.create_topic("t", (1, 2), topic_id=uuid.UUID(int=777))
        if is_running:
            one.see(controller.image, difference(before, controller.image))
        else:
            await one.close()
            await Broker(tmp_path, 1, controller).join(epoch=21)
        assert kept(tmp_path) == ([] if event == "deleted" else ["a"])

    run(tmp_path, story)


@pytest.mark.parametrize("copy", ["t-0", f"t-0.{'0' * 32}-future"])
@pytest.mark.parametrize("is_lost", [False, True], ids="is_lost={}".format)
def test_a_second_log_on_another_disk_is_kept_if_the_replica_lacks_its_records(
    tmp_path: pathlib.Path, copy: str, is_lost: bool
) -> None:
    overrides = {"log.dirs": TWO_DISKS.format(tmp_path)}

    async def story(controller: Controller, one: Broker, two: Broker) -> None:
        await two.close()
        await one.close()
        shutil.copytree(tmp_path / "broker-1/a/t-0", tmp_path / "broker-1/b" / copy)
        if is_lost:
            for file in (tmp_path / "broker-1/a/t-0").glob("0*"):
                file.unlink()
        one = await Broker(tmp_path, 1, controller, overrides).join(epoch=21)
        await one.manager.moves.settled()
        assert (one.values(), kept(tmp_path)) == (([], ["a"]) if is_lost else (["a"], []))

    run(tmp_path, story, overrides)


def test_without_a_leader_the_more_complete_of_two_logs_stays_the_replica(
    tmp_path: pathlib.Path,
) -> None:
    overrides = {"log.dirs": TWO_DISKS.format(tmp_path)}

    async def story(controller: Controller, one: Broker, two: Broker) -> None:
        assigned = one.logs.directories[0].id
        await two.close()
        await one.close()
        controller.change(0, leader=-1, directories=(assigned, two.logs.directories[0].id))
        shutil.copytree(tmp_path / "broker-1/a/t-0", tmp_path / "broker-1/b/t-0")
        for file in (tmp_path / "broker-1/a/t-0").glob("0*"):
            file.unlink()
        one = await Broker(tmp_path, 1, controller, overrides).join(epoch=21)
        assert (one.values(), kept(tmp_path)) == (["a"], [])

    run(tmp_path, story, overrides)


def test_the_target_of_a_move_is_kept_if_the_source_fails_with_the_last_replica(
    tmp_path: pathlib.Path,
) -> None:
    async def story(controller: Controller, one: Broker, two: Broker) -> None:
        await two.close()
        controller.change(0, isr=(1,))
        source, target = one.logs.directories
        future = await target.open_future(T0, TOPIC_ID, one.log().config)
        future.append_as_follower(one.log().read(0, size_bytes_max=1000, end_offset=1))
        source.fail(StorageError("Input/output error"))
        target.drop_future(T0)
        assert kept(tmp_path) == ["a"]

    run(tmp_path, story, {"log.dirs": TWO_DISKS.format(tmp_path)})


@pytest.mark.parametrize(
    ("policy", "is_deleted"), [("delete", True), ("compact,delete", True), ("compact", False)]
)
def test_the_topics_retention_deletes_what_was_set_aside(
    tmp_path: pathlib.Path, policy: str, is_deleted: bool
) -> None:
    async def story(controller: Controller, one: Broker, two: Broker) -> None:
        await die_with_tail(controller, one)
        elect_uncleanly(controller)
        one = await rejoin(tmp_path, controller, two)
        controller.configure("t", "cleanup.policy", policy)
        controller.configure("t", "retention.ms", "1000")
        (entry,) = one.manager.aside.entries()
        await one.manager.aside.expire(entry.aside.time_ms + 1000)
        assert kept(tmp_path) == ["tail"]
        await one.manager.aside.expire(entry.aside.time_ms + 1001)
        assert (
            count(tmp_path, "*/aside+*")
            == len(one.manager.aside.entries())
            == (0 if is_deleted else 1)
        )

    run(tmp_path, story)


def test_a_replica_that_is_moved_away_while_it_waits_for_room_keeps_its_log(
    tmp_path: pathlib.Path,
) -> None:
    """The metadata shows nothing unusual.

    Only the follower's high watermark tells that the leader has lost records.
    """

    async def no_space(_path: str) -> Space:
        return Space(1 << 30, 0)

    async def story(controller: Controller, one: Broker, two: Broker) -> None:
        await until(lambda: two.manager.high_watermark(T0) == 1)
        vars(two.environment.files)["space_later"] = no_space
        one.log().truncate_to(0)
        one.manager._hosted.find(T0).role.high_watermark = 0
        controller.change(0, leader=1, isr=(1,))
        await until(lambda: two.manager.aside.waiting)
        controller.change(0, leader=1, replicas=(1,))
        assert two.log() is None
        assert kept(tmp_path) == ["a"]
        assert not two.manager.aside.waiting

    run(tmp_path, story)


@pytest.mark.parametrize("fate", ["deleted", "kept"])
@pytest.mark.parametrize("checkpoint", ["hangs", "fails"])
def test_a_log_that_was_moved_away_has_not_vanished_if_a_crash_comes_before_the_checkpoint(
    tmp_path: pathlib.Path, fate: str, checkpoint: str
) -> None:
    async def never_write(*_: object) -> None:
        if checkpoint == "fails":
            raise StorageError("no space left on device")
        await asyncio.Event().wait()

    async def story(controller: Controller, one: Broker, two: Broker) -> None:
        directory = two.logs.directories[0]
        await directory.checkpoint_recovery_points()
        directory._checkpoints.write = never_write
        controller.change(
            0, isr=(1,), replicas=(2, 1), adding_replicas=(2,), removing_replicas=(1,)
        )
        if fate == "kept":
            await one.kill()
        controller.change(0, isr=(1,), replicas=(1,), adding_replicas=(), removing_replicas=())
        await until(lambda: not two.manager.aside._cancelled.waiting)
        await asyncio.sleep(0.2)  # Time enough to remove or to describe the directory too early.
        await two.kill()

        two = await Broker(tmp_path, 2, controller).open()
        assert not two.logs.directories[0].vanished
        await two.close()

    run(tmp_path, story)


@pytest.mark.parametrize("how", ["deleted", "set aside"])
def test_a_removed_log_with_a_long_name_has_not_vanished(tmp_path: pathlib.Path, how: str) -> None:
    name = TopicPartition("long" * 60, 0)

    async def story(controller: Controller, _one: Broker, two: Broker) -> None:
        controller.create_topic(name.topic, (2,), topic_id=uuid.UUID(int=777))
        await until(lambda: two.logs.get(name) is not None)
        directory = two.logs.directories[0]
        await directory.checkpoint_recovery_points()
        await two.kill()
        stem = unused_stem(name, "-delete") if how == "deleted" else set_aside_logs.stem_for(name)
        renamed = f"{directory.path}/{stem}.{'0' * 32}-delete"
        two.environment.files.rename(f"{directory.path}/{name}", renamed)

        two = await Broker(tmp_path, 2, controller).open()
        assert not two.logs.directories[0].vanished
        await two.close()

    run(tmp_path, story)


def test_records_set_aside_earlier_do_not_explain_a_missing_log(tmp_path: pathlib.Path) -> None:
    async def story(controller: Controller, _one: Broker, two: Broker) -> None:
        await set_aside_logs.copy_tail(
            two.environment.files, two.log(), 0, reason="a test", now_ms=0
        )
        await two.logs.directories[0].checkpoint_recovery_points()
        await two.kill()
        shutil.rmtree(tmp_path / "broker-2" / "t-0")

        two = await Broker(tmp_path, 2, controller).open()
        assert T0 in two.logs.directories[0].vanished
        await two.close()

    run(tmp_path, story)


@pytest.mark.parametrize("stray", ["the same topic", "a former topic", "no topic id"])
def test_a_stray_log_explains_only_a_missing_log_of_its_own_topic(
    tmp_path: pathlib.Path,
    stray: str,
) -> None:
    async def story(controller: Controller, _one: Broker, two: Broker) -> None:
        await two.logs.directories[0].checkpoint_recovery_points()
        await two.kill()
        renamed = tmp_path / "broker-2" / f"t-0.{'0' * 32}-stray"
        (tmp_path / "broker-2" / "t-0").rename(renamed)
        id_file = renamed / "partition.metadata"
        if stray == "a former topic":
            id_file.write_text(f"version: 0\ntopic_id: {format_uuid(uuid.UUID(int=777))}")
        elif stray == "no topic id":
            id_file.unlink()

        two = await Broker(tmp_path, 2, controller).open()
        has_vanished = T0 in two.logs.directories[0].vanished
        assert has_vanished == (stray != "the same topic")
        await two.close()

    run(tmp_path, story)


def test_a_deleted_log_with_a_long_name_does_not_explain_another_partition() -> None:
    deleted = TopicPartition("long" * 60, 0)
    renamed = unused_name(deleted, uuid.UUID(int=1), "-delete")
    assert len(renamed) == 255
    assert renamed.rpartition(".")[0].endswith("-0")  # Otherwise Apache Kafka does not start.
    removed = RemovedLogs(MemoryFiles(), "/data", [renamed])
    assert deleted in removed
    assert deleted._replace(partition=1) not in removed
