"""Share groups on one broker: deliveries, waiting members, and what is stored."""

from __future__ import annotations

import asyncio
import dataclasses
import pathlib
from unittest.mock import Mock, patch

import pytest
from replica_harness import T0, batch
from share_harness import KEY, PLACE, REJECT, RELEASE, World, with_world

from raftlog.base.config.group import check_group_config
from raftlog.base.errors import (
    ApiError,
    CoordinatorNotAvailable,
    InvalidConfig,
    InvalidRecordState,
    InvalidRequest,
    NotLeaderOrFollower,
    UnknownTopicOrPartition,
)
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.health_report import HealthReport, QueueReport
from raftlog.node.broker.replication.partitions.read_types import Fetched
from raftlog.node.broker.sharing import config
from raftlog.node.broker.sharing.config import ShareConfig, ShareConfigs
from raftlog.node.broker.sharing.decoded_batches import DecodedBatches
from raftlog.node.broker.sharing.share_fetch import ShareFetch
from raftlog.node.core.coordinators.share.batches import StateBatch
from raftlog.node.core.coordinators.share.shard import StoredState
from raftlog.node.core.sharing.records_in_flight import Backoff, DeadLetters, Rules
from tests.waiting import until

pytestmark = pytest.mark.failover

FETCH = ShareFetch(
    member="m",
    wait_ms_max=10_000,
    size_bytes_min=1,
    size_bytes_max=1 << 20,
    count_max=500,
    is_strict=False,
)


def test_records_are_delivered_and_accepted(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        world.produce("a", "b")
        member = world.member("m")
        assert await member.fetch() == ["a", "b"]
        assert await world.member("n").fetch(wait_ms=0) == []
        assert await member.acknowledge(0, 2) is None
        assert world.states.writes[-1] == (2, 0, [])
        assert isinstance(await member.acknowledge(5, 6), ApiError)

    with_world(tmp_path, test)


def test_only_time_without_progress_counts_as_a_standstill(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        world.config = ShareConfig(rules=Rules(lock_ms=10**7, deliveries_max=5, locks_max=2000))
        member = world.member("m")
        await member.fetch(wait_ms=0)
        world.clock.skip(900_000)
        world.produce("a", "b")
        assert await member.fetch() == ["a", "b"]
        world.clock.skip(200_000)
        await member.fetch(wait_ms=0)
        (work,) = world.groups.work_of("g").topics
        assert (work.jobs, work.running) == (2, 2)
        assert 200_000 <= work.still_ms < 900_000

        await member.acknowledge(0, 1)
        report = world.groups.work_of("g")
        assert report.topics[0].still_ms < 200_000 <= (report.longest_ms or 0)

        world.clock.skip(1_800_000)
        await member.acknowledge(1, 2, RELEASE)
        assert world.groups.work_of("g").longest_ms == report.longest_ms

    with_world(tmp_path, test)


def test_a_large_batch_is_read_once_for_members_that_take_few_records(tmp_path):
    values = [f"{number:0100}" for number in range(600)]

    async def test(world: World) -> None:
        world.produce(*values[:300])
        world.produce(*values[300:])
        member = world.member("m")
        received = []
        while len(received) < len(values):
            received += await member.fetch(count_max=7, is_strict=True)
        assert received == values
        (leader,) = world.groups.partitions()
        assert leader.partition.bytes_out < 2 * len(batch(*values))

        await member.acknowledge(400, 401, RELEASE)
        assert await member.fetch(count_max=1, is_strict=True) == [values[400]]
        await member.acknowledge(5, 6, RELEASE)
        assert values[5] in await member.fetch(count_max=1, is_strict=True)

    with_world(tmp_path, test)


def test_a_small_batch_is_read_again_only_to_fill_a_fetch(tmp_path):
    async def test(world: World) -> None:
        world.produce(*"abcde")
        world.produce(*"fg")
        member = world.member("m")
        with patch.object(world.broker.manager, "read", wraps=world.broker.manager.read) as read:
            assert await member.fetch(count_max=2, is_strict=True) == [*"abcde"]
            assert await member.fetch(count_max=2, is_strict=True) == [*"abcde"]
            assert read.call_count == 1
            assert await member.fetch(count_max=2, is_strict=True) == [*"abcdefg"]
        assert await member.acknowledge(0, 6) is None

    with_world(tmp_path, test)


def test_small_batches_leave_room_for_large_ones(monkeypatch):
    monkeypatch.setattr("raftlog.node.broker.sharing.decoded_batches.BATCHES_MAX", 1)
    decoded = DecodedBatches()

    def is_decoded(value_bytes: int) -> bool:
        records = encode_batch([Record(0, 0, None, bytes(value_bytes))] * 3)
        return decoded.keep(Mock(records=Mock(start=0)), Fetched(0, records=records), 0, 1)

    assert [is_decoded(size) for size in (1, 10_000, 10_000)] == [False, True, False]


def test_an_aborted_batch_is_not_decoded(tmp_path):
    records = [Record(0, 0, None, bytes(100))] * 300
    fetched = Fetched(0, records=encode_batch(records, producer_id=7, transactional=True))

    async def test(world: World) -> None:
        await world.member("m").fetch(wait_ms=0)
        (leader,) = world.groups.partitions()
        assert not DecodedBatches().keep(leader, fetched._replace(aborted=[(7, 0)]), 0, 1)
        assert DecodedBatches().keep(leader, fetched._replace(aborted=[(7, 301)]), 0, 1)

    with_world(tmp_path, test)


def test_waiting_members_get_records_in_their_order(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        waiting = []
        for name in "abc":
            waiting.append(asyncio.create_task(world.member(name).fetch(count_max=1)))
            await asyncio.sleep(0.01)
        world.produce("1")
        assert await waiting[0] == ["1"]
        world.produce("2")
        world.produce("3")
        assert [await one for one in waiting[1:]] == [["2"], ["3"]]

    with_world(tmp_path, test)


def test_records_that_arrive_during_a_write_are_delivered_together(tmp_path):
    async def test(world: World) -> None:
        world.produce("a")
        first = world.member("m")
        await first.fetch()
        world.states.gate.clear()
        accepting = asyncio.create_task(first.acknowledge(0, 1))
        waiting = asyncio.create_task(world.member("n").fetch(wait_ms=600_000))
        (leader,) = world.groups.partitions()
        await until(lambda: leader._waiting)
        world.produce("b")
        await until(lambda: leader._data is None)
        world.produce("c")
        world.states.gate.set()
        assert await waiting == ["b", "c"]
        assert await accepting is None

    with_world(tmp_path, test)


def test_released_records_and_those_of_ended_locks_wake_other_members(
    tmp_path: pathlib.Path,
) -> None:
    async def test(world: World) -> None:
        world.produce("1")
        first = world.member("a")
        second = world.member("b")
        assert await first.fetch() == ["1"]
        waiting = asyncio.create_task(second.fetch())
        await asyncio.sleep(0.01)
        await first.acknowledge(0, 1, RELEASE)
        assert await waiting == ["1"]
        waiting = asyncio.create_task(first.fetch())
        await asyncio.sleep(0.01)
        world.clock.skip(30_000)
        assert await waiting == ["1"]
        assert isinstance(await second.acknowledge(0, 1), InvalidRecordState)

    with_world(tmp_path, test)


def test_the_records_of_a_member_that_disconnects_are_available_at_once(
    tmp_path: pathlib.Path,
) -> None:
    async def test(world: World) -> None:
        world.produce("1")
        first = world.member("a")
        assert await first.fetch() == ["1"]
        waiting = asyncio.create_task(world.member("b").fetch())
        await asyncio.sleep(0.01)
        first.connection.close()
        assert await waiting == ["1"]

    with_world(tmp_path, test)


@pytest.mark.parametrize("cause", ["release", "lock", "disconnect", "failover"])
def test_a_record_waits_before_it_comes_again(tmp_path: pathlib.Path, cause: str) -> None:
    backoff = Backoff(600_000, 600_000)

    async def test(world: World) -> None:
        world.config = ShareConfig(
            rules=Rules(lock_ms=30_000, deliveries_max=5, locks_max=2000, backoff=backoff)
        )
        world.produce("a")
        first = world.member("m")
        await first.fetch()
        if cause == "lock":
            world.clock.skip(30_000)
        elif cause == "disconnect":
            first.connection.close()
        else:
            await first.acknowledge(0, 1, RELEASE)
        await until(lambda: world.states.state.state_batches)
        assert world.groups.reports() == (QueueReport("g", waiting=1),)
        if cause == "failover":
            world.controller.change(0, leader=1, isr=(1,))

        second = world.member("n")
        world.produce("b")
        assert await second.fetch() == ["b"]
        await second.acknowledge(1, 2)
        waiting = asyncio.create_task(second.fetch(wait_ms=600_000))
        await asyncio.sleep(0)
        world.clock.skip(backoff.first_ms)
        assert await waiting == ["a"]
        assert world.groups.reports() == ()

        await second.acknowledge(0, 1, REJECT)
        (report,) = world.groups.reports()
        assert (report.given_up, report.lost) == (1, 1)

    with_world(tmp_path, test)


@pytest.mark.parametrize(
    ("mode", "expected"),
    [("off", None), ("fixed", Backoff(2000, 2000)), ("exponential", Backoff(2000, 5000, 0.2))],
)
def test_the_broker_limits_a_backoff(
    tmp_path: pathlib.Path, mode: str, expected: Backoff | None
) -> None:
    async def test(world: World) -> None:
        settings = dataclasses.replace(
            world.broker.settings, group_share_max_release_backoff_ms=5000
        )
        overrides = {"share.release.backoff.mode": mode}
        check_group_config(overrides, settings)
        found = config.share_config(settings, "g", overrides, has_dead_letters=True)
        assert found.rules.backoff == expected
        with pytest.raises(InvalidConfig, match=r"group\.share\.max\.release\.backoff\.ms"):
            check_group_config(overrides | {"share.release.backoff.ms": "5001"}, settings)

    with_world(tmp_path, test)


def test_a_report_of_many_groups_fits_into_a_string_and_keeps_the_losses() -> None:
    loss = QueueReport("last", given_up=1, lost=1, lost_at_ms=1)
    queues = (*(QueueReport(f"group {number}", waiting=1) for number in range(5000)), loss)
    text = HealthReport(queues=queues).format()
    assert len(text) < 2**15
    assert loss in HealthReport.parse(text).queues


def test_acknowledgements_wait_for_the_coordinator_and_share_writes(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        world.produce(*"abcdef")
        member = world.member("m")
        await member.fetch()
        world.states.gate.clear()
        waiting = [asyncio.create_task(member.acknowledge(offset, offset + 1)) for offset in (0, 1)]
        await asyncio.sleep(0.01)
        waiting += [
            asyncio.create_task(member.acknowledge(offset, offset + 1)) for offset in (2, 4, 5)
        ]
        await asyncio.sleep(0.01)
        assert not any(one.done() for one in waiting)
        world.states.gate.set()
        assert [await one for one in waiting] == [None] * 5
        assert world.states.writes[-2:] == [(2, 0, []), (3, 2, [StateBatch(4, 5, 2, 1)])]

    with_world(tmp_path, test)


def test_a_refused_write_takes_the_acknowledgement_back(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        world.produce("a")
        member = world.member("m")
        await member.fetch()
        world.states.error = CoordinatorNotAvailable()
        assert isinstance(await member.acknowledge(0, 1), CoordinatorNotAvailable)
        world.states.error = None
        assert await member.acknowledge(0, 1) is None
        assert await member.fetch(wait_ms=0) == []

    with_world(tmp_path, test)


def test_a_fenced_leader_gives_up_the_share_partition(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        world.produce("a")
        member = world.member("m")
        await member.fetch()
        world.states.error = NotLeaderOrFollower()
        assert isinstance(await member.acknowledge(0, 1), NotLeaderOrFollower)
        world.states.error = None
        assert await member.fetch() == ["a"]  # Loaded again.

    with_world(tmp_path, test)


def test_a_new_leader_continues_from_the_stored_state(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        world.produce(*"abcd")
        member = world.member("m")
        await member.fetch()
        await member.acknowledge(1, 2)
        waiting = asyncio.create_task(world.member("n").fetch())
        await asyncio.sleep(0.01)
        world.controller.change(0, leader=1, isr=(1,))  # A new leader epoch.
        with pytest.raises(NotLeaderOrFollower):
            await waiting
        assert isinstance(
            await member.acknowledge(0, 1), UnknownTopicOrPartition | NotLeaderOrFollower
        )
        # The batch is sent whole, but its second record is not acquired.
        assert await world.member("o").fetch() == ["a", "b", "c", "d"]
        (partition,) = world.groups.partitions()
        assert [
            first for first, _, delivery in partition.records or () if delivery.member == "o"
        ] == [0, 2]

    with_world(tmp_path, test)


def test_several_partitions_and_the_number_of_records(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        world.produce("a", "b")
        world.produce("c", "d", index=1)
        member = world.member("m", 0, 1)
        got = [await member.fetch(count_max=1), await member.fetch(count_max=1)]
        assert sorted(got) == [["a", "b"], ["c", "d"]]
        world.produce("e", "f")
        assert await member.fetch(count_max=1, is_strict=True) == ["e", "f"]
        (records,) = (one.records for one in world.groups.partitions() if one.key == KEY)
        assert records is not None
        assert records.next_offset(world.config.rules) == 3

    with_world(tmp_path, test)


def test_a_fetch_waits_for_its_minimum_size(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        member = world.member("m")
        world.produce("first")
        assert await member.fetch() == ["first"]  # The share partition is loaded now.
        world.produce("a")
        waiting = asyncio.create_task(member.fetch(min_bytes=2 * len(batch("a")), wait_ms=600_000))
        await asyncio.sleep(0.02)
        assert not waiting.done()
        world.produce("b")
        assert await waiting == ["a", "b"]

    with_world(tmp_path, test)


def test_a_first_fetch_counts_the_bytes_that_are_there_already(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        world.produce("a")
        world.produce("b")
        assert await world.member("m").fetch(min_bytes=2 * len(batch("a")), wait_ms=600_000) == [
            "a",
            "b",
        ]

    with_world(tmp_path, test)


def test_deleted_records_and_topics(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        for value in "abc":
            world.produce(value)
        member = world.member("m")
        assert await member.fetch(count_max=1) == ["a"]
        world.broker.manager.delete_records(T0, 2, timeout_ms=1000)
        assert await member.fetch() == ["c"]
        assert await member.acknowledge(0, 3) is None
        assert world.states.writes[-1][0] == 3

    with_world(tmp_path, test)


def test_deleted_unfinished_records_are_reported_once(
    tmp_path: pathlib.Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def test(world: World) -> None:
        world.produce("a", "b")
        member = world.member("m")
        await member.fetch()
        await member.acknowledge(1, 2)
        world.produce("c", "d")
        world.broker.manager.delete_records(T0, 4, timeout_ms=1000)
        for name in "no":
            assert await member.fetch(wait_ms=20) == []
            await until(world.groups.reports)
            member.connection.close()
            await until(lambda: not world.groups.partitions())
            member = world.member(name)
        assert [report.deleted for report in world.groups.reports()] == [3]
        assert caplog.text.count("up to 3 records of t-0: offsets 0 to 3") == 1

    with_world(tmp_path, test)


def test_a_backoff_that_has_ended_without_members_does_not_begin_again(
    tmp_path: pathlib.Path,
) -> None:
    backoff = Backoff(600_000, 600_000)

    async def test(world: World) -> None:
        world.config = ShareConfig(
            rules=Rules(lock_ms=30_000, deliveries_max=5, locks_max=2000, backoff=backoff)
        )
        world.produce("a")
        for name in "mno":
            member = world.member(name)
            assert await member.fetch() == ["a"]
            member.connection.close()
            world.clock.skip(backoff.first_ms)
            await until(lambda: not world.groups.partitions())

    with_world(tmp_path, test)


@pytest.mark.parametrize("is_strict", [True, False])
def test_a_fetch_has_the_last_attempts_of_one_partition(
    tmp_path: pathlib.Path, is_strict: bool
) -> None:
    async def test(world: World) -> None:
        await world.member("keeps both loaded", 0, 1).fetch(wait_ms=0)
        await until(lambda: all(each.records is not None for each in world.groups.partitions()))
        world.produce("a")
        world.produce("b", index=1)
        for count in (2, 2, 2, 1, 1):
            member = world.member("m", 0, 1)
            assert len(await member.fetch(is_strict=is_strict)) == count
            member.connection.close()

    with_world(tmp_path, test)


@pytest.mark.parametrize("late_index", [0, 1])
def test_late_attempts_come_alone_and_alternate_with_a_busy_partition(
    tmp_path: pathlib.Path, late_index: int
) -> None:
    async def test(world: World) -> None:
        member = world.member("m", 0, 1)
        await member.fetch(wait_ms=0)
        await until(lambda: all(each.records is not None for each in world.groups.partitions()))
        for _ in range(10):
            world.produce("late", index=late_index)
        for _ in range(3):
            failing = world.member("failing", late_index)
            assert len(await failing.fetch()) == 10
            failing.connection.close()

        for _ in range(10):
            responses = []
            for _ in range(2):
                world.produce("new", index=1 - late_index)
                responses.append(sorted(set(await member.fetch())))
            assert sorted(responses) == [["late"], ["new"]]

    with_world(tmp_path, test)


def test_the_share_partitions_of_a_group_without_members_are_forgotten(
    tmp_path: pathlib.Path,
) -> None:
    async def test(world: World) -> None:
        world.produce("a")
        member = world.member("m")
        await member.fetch()
        member.connection.close()
        await until(lambda: not world.groups.partitions())
        assert world.states.state.state_batches == [StateBatch(0, 0, 0, 1)]
        assert await world.member("n").fetch() == ["a"]

    with_world(tmp_path, test)


def test_rejected_records_become_dead_letters(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        world.config = ShareConfig(
            rules=Rules(lock_ms=30_000, deliveries_max=5, locks_max=2000, has_dead_letters=True),
            offset_reset="earliest",
        )
        world.produce("a", "b")
        member = world.member("m")
        await member.fetch()
        assert await member.acknowledge(0, 1, REJECT) is None
        assert world.dead_letters == [DeadLetters(0, 1, 1, True)]
        (partition,) = world.groups.partitions()
        member.connection.close()
        await partition.settled()
        await asyncio.sleep(0.01)
        # Otherwise the dead letter would be written again.
        assert list(world.groups.partitions()) == [partition]
        partition.archive(0, 1)
        await partition.settled()
        assert world.states.writes[-1][0] == 1

    with_world(tmp_path, test)


def test_a_group_without_a_state_leaves_nothing(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        world.states.read_error = InvalidRequest("not initialized")
        member = world.member("m")
        with pytest.raises(InvalidRequest):
            await member.fetch()
        member.connection.close()
        await until(lambda: not world.groups.partitions())

    with_world(tmp_path, test)


def test_a_failed_write_is_repeated_without_another_change(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        world.config = ShareConfig(
            rules=Rules(lock_ms=30_000, deliveries_max=1, locks_max=2, has_dead_letters=True),
            offset_reset="earliest",
        )
        world.produce("a", "b")
        await world.member("m").fetch()
        (partition,) = world.groups.partitions()
        world.states.error = CoordinatorNotAvailable()
        world.clock.skip(30_000)
        await until(lambda: world.groups.counts["g"].lock_timeouts)
        await partition.settled()
        assert not world.dead_letters
        world.states.error = None
        world.clock.skip(1000)
        await until(lambda: world.dead_letters == [DeadLetters(0, 2, 1, False)])

    with_world(tmp_path, test)


def test_a_group_is_forgotten_after_its_last_member_was_killed_in_a_fetch(
    tmp_path: pathlib.Path,
) -> None:
    async def test(world: World) -> None:
        world.produce("a")
        member = world.member("m")
        await member.fetch()
        await member.acknowledge(0, 1)
        waiting = asyncio.create_task(member.fetch())
        await asyncio.sleep(0)
        member.connection.close()
        await asyncio.sleep(0)
        waiting.cancel()
        await until(lambda: not world.groups.partitions())

    with_world(tmp_path, test)


@pytest.mark.parametrize(
    "state",
    [StoredState(1, 0, 0), StoredState(0, 0, -1)],
    ids=["reset", "deleted and created again"],
)
def test_a_new_offset_counts_although_a_hanging_member_has_a_session(
    tmp_path: pathlib.Path, state: StoredState
) -> None:
    async def test(world: World) -> None:
        world.produce("a")
        hanging = world.member("m")
        await hanging.fetch()
        await hanging.acknowledge(0, 1)
        (partition,) = world.groups.partitions()
        assert await world.member("n").fetch(wait_ms=0) == []
        assert partition.is_current
        world.states.state = state
        assert await world.member("o").fetch() == ["a"]

    with_world(tmp_path, test)


def test_sessions_and_configs_leave_nothing_behind(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "GROUPS_KNOWN_MAX", 3)

    async def test(world: World) -> None:
        connection = world.member("m").connection
        configs = ShareConfigs(world.broker.settings, world.broker.metadata)
        for number in range(10):
            world.groups.open_session("g", "m", [PLACE], connection, sessions_max=1)
            configs.of(f"group {number}")
        assert (len(connection.callbacks), len(world.groups._connections), len(configs._known)) == (
            1,
            1,
            3,
        )
        connection.close()
        assert not len(world.groups.sessions)

    with_world(tmp_path, test)


@pytest.mark.parametrize(
    ("start", "finished", "delivered", "is_clean"),
    [
        pytest.param(4, [], "cde", False, id="start-in-lost-records"),
        pytest.param(9, [], "cde", True, id="start-beyond-the-end"),
        pytest.param(0, [StateBatch(1, 3, 2, 1)], "acde", True, id="finished-lost-records"),
        pytest.param(1, [], "bcde", False, id="start-before-lost-records"),
        # A reset by Kafka, which stores no epoch.
        pytest.param(4, [], "e", True, id="reset-by-kafka"),
    ],
)
def test_new_records_at_the_offsets_of_lost_ones_are_delivered(
    tmp_path: pathlib.Path, start: int, finished: list[StateBatch], delivered: str, is_clean: bool
) -> None:
    async def test(world: World) -> None:
        world.produce("a", "b")
        world.states.state = StoredState(0, 0, start, 0, finished)
        if not is_clean:
            world.controller.change(0, leader=-1, isr=())
        world.controller.change(0, leader=1, isr=(1,))
        world.produce("c", "d", "e")
        acquired = (
            await world.groups.fetch(
                session := world.member("m").session, list(session.partitions), FETCH
            )
        )[PLACE].acquired
        assert acquired is not None
        assert "".join("abcde"[one[0] : one[1] + 1] for one in acquired.ranges) == delivered
        assert world.states.state.start_offset <= "abcde".index(delivered[0]), (
            "the next leader begins there, too"
        )

    with_world(tmp_path, test)


def test_a_stop_that_is_cancelled_answers_all_acknowledgements(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        world.produce(*"ab")
        member = world.member("m")
        await member.fetch()
        (partition,) = world.groups.partitions()
        world.states.gate.clear()
        being_written = asyncio.create_task(member.acknowledge(0, 1))
        await until(lambda: partition._writing._task is not None and not partition._decided)
        queued = asyncio.create_task(member.acknowledge(1, 2))
        await until(lambda: partition._decided)

        closing = asyncio.create_task(partition.close())
        await asyncio.sleep(0)
        closing.cancel()
        await until(lambda: being_written.done() and queued.done())
        assert isinstance(being_written.result(), CoordinatorNotAvailable)
        assert isinstance(queued.result(), NotLeaderOrFollower)

    with_world(tmp_path, test)
