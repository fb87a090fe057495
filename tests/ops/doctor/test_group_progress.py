"""Why a group lags."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.work_report import TopicWork
from raftlog.clients.admin.group_results import GroupDescription, GroupPartition, Member
from raftlog.clients.admin.holdups import Holdup
from raftlog.clients.admin.queries.groups import Commit
from raftlog.ops.doctor.group_progress import GroupProgress, GroupWatch, LagReason, StableEnds

MEMBERS = (Member("m-1", "one", "/127.0.0.1"), Member("m-2", "two", "/127.0.0.1"))


def row(
    partition: int, committed: int | None, end: int, client: str | None = "one"
) -> GroupPartition:
    lag = None if committed is None else end - committed
    members = () if client is None else (Member(f"member-{client}", client, ""),)
    return GroupPartition(
        "orders", partition, committed, end, lag, end if lag is None else lag, members
    )


def sample(
    watch: GroupWatch, group: GroupDescription, rows: Sequence[GroupPartition], ends: StableEnds
) -> GroupProgress:
    return watch.sample(replace(group, partitions=tuple(rows)), ends)


def looks(
    group: GroupDescription,
    *rows: Sequence[GroupPartition],
    every_s: float = 10.0,
    stable: Mapping[TopicPartition, int] | None = None,
) -> tuple[Sequence[LagReason], list[Sequence[TopicPartition]]]:
    """The reasons after the last look, and for which partitions the ends of what is committed were
    asked.
    """
    now_s = 0.0
    asked = []
    progress = GroupWatch(lambda: now_s)

    def stable_ends(partitions: Sequence[TopicPartition]) -> Mapping[TopicPartition, int]:
        asked.append(partitions)
        return stable or {}

    for each in rows:
        found = sample(progress, group, each, stable_ends)
        now_s += every_s
    return found.reasons, asked


def test_a_group_that_has_read_everything_or_catches_up() -> None:
    group = GroupDescription("g", "stable", members=MEMBERS)
    assert looks(group, [row(0, 9, 9)], [row(0, 9, 9)], [row(0, 9, 9)]) == ((), [])
    assert looks(group, [row(0, 0, 1000)], [row(0, 400, 1000)], [row(0, 800, 1000)]) == ((), [])


def test_nobody_reads() -> None:
    ((reason,), _) = looks(GroupDescription("g", "empty"), [row(0, 5, 9, None)])
    assert reason.text == "The group has no members."


def test_no_job_of_a_queue_is_blamed_for_an_offset_that_stays() -> None:
    group = GroupDescription("g", "stable", "share", members=MEMBERS)
    assert looks(group, *[[row(0, 5, 9)]] * 3)[0] == ()


def test_an_ordered_worker_says_at_once_which_job_holds_it_up() -> None:
    key = TopicPartition("orders", 0)
    commits = {key: Commit(5, str(Holdup(2, "attempt 2 failed with KeyError")))}
    group = GroupDescription("g", "stable", members=MEMBERS, partitions=(row(0, 5, 9),))
    now_s = 0.0
    watch = GroupWatch(lambda: now_s)
    for _ in range(3):
        (reason,) = watch.sample(group, lambda keys: {}, commits).reasons
        assert "offset 5 holds up orders-0: attempt 2 failed with KeyError" in reason.text
        assert reason.next_records == ((key, 5),)
        now_s += 20
    (reason,) = watch.sample(replace(group, members=()), lambda keys: {}, commits).reasons
    assert reason.advice == "Start its workers."


def test_members_join_again_and_again() -> None:
    ((reason,), _) = looks(
        GroupDescription("g", "preparing rebalance", members=MEMBERS), [row(0, 5, 9, None)]
    )
    assert "sharing out the partitions (state: preparing rebalance)" in reason.text


def test_a_record_at_which_a_member_fails() -> None:
    rows = [[row(0, 10 * look, 10 * look + 1), row(1, 5, 100 + look, "two")] for look in range(3)]
    ((reason,), asked) = looks(GroupDescription("g", "stable", members=MEMBERS), *rows)
    partition = TopicPartition("orders", 1)
    assert reason.text == "two stands still in orders-1: it has committed nothing for 20s."
    assert list(reason.next_records) == [(partition, 5)]
    assert asked == [[partition]]


def test_a_program_that_crashes_at_a_record_and_starts_again() -> None:
    now_s = 0.0
    progress = GroupWatch(lambda: now_s)
    rows = [row(0, 5, 9), row(1, None, 7)]
    found = []
    for number in range(4):
        group = GroupDescription(
            "g", "preparing rebalance", members=(Member(f"m-{number}", "billing", "/127.0.0.1"),)
        )
        found.append(
            [reason.text for reason in sample(progress, group, rows, lambda partitions: {}).reasons]
        )
        now_s += 10
    assert "sharing out" in found[1][0], "one restart may be a new version"
    assert found[3] == [
        "billing crashes again and again: 3 restarts in 30s, and nothing was committed."
    ]
    look = sample(progress, group, rows, lambda partitions: {})
    assert list(look.reasons[0].next_records) == [
        (TopicPartition("orders", 0), 5),
        (TopicPartition("orders", 1), 0),
    ]
    look = sample(progress, group, [row(0, 8, 9), row(1, 7, 7)], lambda partitions: {})
    assert "crashes" not in look.reasons[0].text, "it has committed something"


def test_new_versions_of_several_programs_are_no_crash() -> None:
    now_s = 0.0
    progress = GroupWatch(lambda: now_s)
    for number in range(4):
        members = tuple(Member(f"m-{each}", f"pod-{each}", "") for each in range(number, 4))
        look = sample(
            progress,
            GroupDescription("g", "preparing rebalance", members=members),
            [row(0, 5, 9)],
            lambda partitions: {},
        )
        now_s += 10
    assert "crashes" not in look.reasons[0].text, "members that only end were stopped"


def test_a_member_that_hangs_in_several_partitions() -> None:
    rows = [[row(0, 3, 9), row(1, 5, 9), row(2, look, 9 + look, "two")] for look in range(3)]
    ((reason,), _) = looks(GroupDescription("g", "stable", members=MEMBERS), *rows)
    assert (
        reason.text
        == "one stands still in orders-0 and orders-1: it has committed nothing for 20s."
    )
    assert list(reason.next_records) == [
        (TopicPartition("orders", 0), 3),
        (TopicPartition("orders", 1), 5),
    ]


def test_an_open_transaction() -> None:
    partition = TopicPartition("orders", 1)
    rows = [[row(1, 5, 100 + look, "two")] for look in range(3)]
    ((reason,), _) = looks(
        GroupDescription("g", "stable", members=MEMBERS), *rows, stable={partition: 5}
    )
    assert reason.text == "An open transaction stops two in orders-1."
    assert reason.is_transaction
    assert not reason.next_records


def test_a_partition_that_nobody_reads() -> None:
    ((reason,), _) = looks(
        GroupDescription("g", "stable", members=MEMBERS), [row(0, 9, 9), row(1, None, 7, None)]
    )
    assert reason.text == "No member reads partition orders-1."


def test_members_that_are_too_slow() -> None:
    rows = [
        [
            row(partition, 10 * look, 1000 + 50 * look, "one" if partition else "two")
            for partition in range(3)
        ]
        for look in range(3)
    ]
    ((reason,), _) = looks(GroupDescription("g", "stable", members=MEMBERS), *rows)
    assert reason == LagReason(
        "It reads 3 records a second, but 15 are written.",
        "Up to 1 more member can share the work.",
    )
    assert looks(GroupDescription("g", "stable", members=MEMBERS), *rows[:2])[0] == (), (
        "two looks are too few to know"
    )
    ((reason,), _) = looks(
        GroupDescription("g", "stable", members=MEMBERS), *(each[:2] for each in rows)
    )
    assert reason.advice == "Each member has one partition: only faster members help."


def test_most_of_the_lag_is_in_one_partition() -> None:
    rows = [
        [row(0, 10 * look, 5000 + 90 * look), row(1, 10 * look, 10 * look + 1, "two")]
        for look in range(3)
    ]
    first, second = looks(GroupDescription("g", "stable", members=MEMBERS), *rows)[0]
    assert first.text == "Most of the lag is in orders-0."
    assert second.text.startswith("It reads 2 records a second")


def deployed(group_type: str, rows: Sequence[GroupPartition], *work: TopicWork) -> list[LagReason]:
    """Return the last reasons of a group that has a new member at each look."""
    now_s = 0.0
    watch = GroupWatch(lambda: now_s)
    for number, each in enumerate(rows):
        members = (Member(f"m-{number}", "billing", ""),)
        group = GroupDescription("g", "stable", group_type, members=members, partitions=(each,))
        found = watch.sample(group, lambda keys: {}, work=work)
        now_s += 10
    return list(found.reasons)


def test_deployments_on_a_quiet_topic_are_no_crashes() -> None:
    assert "crashes" not in str(deployed("consumer", [*[row(0, 5, 5)] * 4, row(0, 5, 6)]))


def test_a_queue_that_moves_past_a_failing_job_neither_crashes_nor_lacks_members() -> None:
    rows = [replace(row(0, 5, 9 + 4 * look), lag_max=4 + 2 * look) for look in range(4)]
    (reason,) = deployed("share", rows, TopicWork("orders", jobs=10, waiting=10))
    assert reason.text == "It reads 0.2 records a second, but 0.4 are written."
    assert reason.advice.startswith("Jobs wait after a failure.")
