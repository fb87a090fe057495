"""The groups of an archive that has no restore point."""

from __future__ import annotations

from typing import NamedTuple

import pytest

from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.node.core.coordinators.groups import codec
from raftlog.node.core.coordinators.groups.records import CoordinatorRecord, OffsetKey, OffsetValue
from raftlog.ops.restore.groups import GroupLog, MovedGroup, RestoredGroups, restore_groups
from raftlog.ops.restore.rewinds import rewind_groups
from raftlog.ops.restore.transactions import Rewind
from tests.ops.restore.test_restored_groups import ENDS, NOW_MS, batch, commit, loaded, log, marker


class Restored(NamedTuple):
    groups: RestoredGroups
    rewinds: dict[int, Rewind]


def restored(copies, logs, rewinds, *, deleted_ms=None) -> Restored:
    rewound = rewind_groups(copies, rewinds, deleted_ms=deleted_ms or {})
    groups = restore_groups(
        [GroupLog(copy) for copy in copies], [], logs, earlier=rewound.offsets, now_ms=NOW_MS
    )
    return Restored(groups, dict(rewound.applied))


def test_an_offset_from_before_a_deletion_does_not_count_for_the_next_topic() -> None:
    copy = log(commit(50), batch(OffsetKey("g", "orders", 1), OffsetValue(60, 0, "", 11)))
    found = restored([copy], ENDS, {}, deleted_ms={("orders", 0): 10})
    assert [value.offset for value in loaded(found.groups).offsets.of_group("g").values()] == [
        0,
        60,
    ]
    assert found.groups.moved_groups == [MovedGroup("g", "orders", 0, 50, 0, "recreated")]


def test_a_group_rewinds_before_lost_transactions_unless_that_offset_may_be_compacted() -> None:
    first = (commit(1, producer_id=1), marker(1, time_ms=10))
    second = (commit(2, producer_id=1), marker(1, time_ms=20))
    rewinds = {1: Rewind(0, 15)}
    found = restored([log(*first, *second, start_offset=50)], ENDS, rewinds)
    assert (found.groups.moved_groups, found.rewinds) == (
        [MovedGroup("g", "orders", 0, 2, 1, "transaction")],
        rewinds,
    )
    found = restored([log(*second)], dict.fromkeys(ENDS, range(1, 9)), rewinds)
    assert found.groups.moved_groups == [MovedGroup("g", "orders", 0, 2, 1, "transaction")]
    assert loaded(found.groups).offsets.of_group("g") == {
        ("orders", 0): OffsetValue(1, -1, "", NOW_MS)
    }
    found = restored([log(*second, start_offset=2)], ENDS, rewinds)
    assert (found.groups.moved_groups, found.rewinds) == ([], {})


def test_a_later_transaction_of_another_producer_does_not_skip_the_lost_input() -> None:
    """After a rebalance, producer 2 has continued where 1 had stopped.

    Then 3 has done the same with another partition of 2.
    """
    copy = log(
        *(
            commit(10, producer_id=1),
            marker(1, time_ms=10),
            commit(5, partition=1, producer_id=2),
            marker(2, time_ms=10),
        ),
        *(commit(20, producer_id=1), marker(1, time_ms=20)),
        *(commit(25, producer_id=4), marker(4, committed=False, time_ms=25)),
        *(commit(30, producer_id=2), commit(6, partition=1, producer_id=2), marker(2, time_ms=30)),
        *(
            commit(7, partition=1, producer_id=3),
            marker(3, time_ms=40),
            commit(1, "other", producer_id=4),
            marker(4, time_ms=40),
        ),
    )
    found = restored([copy], ENDS, {1: Rewind(0, 15)})
    assert found.groups.moved_groups == [
        MovedGroup("g", "orders", 0, 30, 10, "transaction"),
        MovedGroup("g", "orders", 1, 7, 5, "transaction"),
    ]
    assert found.rewinds == {1: Rewind(0, 15), 2: Rewind(0, 30), 3: Rewind(0, 40)}


@pytest.mark.parametrize("is_before_marker", [False, True], ids="is_before_marker={}".format)
@pytest.mark.parametrize(
    ("later", "expected"),
    [(20, 10), (21, 10), (3, 3)],
    ids=["same-offset", "higher-offset", "reset-to-earlier"],
)
def test_a_later_commit_outside_a_transaction_does_not_skip_the_lost_input(
    later: int, expected: int, is_before_marker: bool
) -> None:
    last = (
        (commit(later), marker(1, time_ms=20))
        if is_before_marker
        else (marker(1, time_ms=20), commit(later))
    )
    copy = log(
        commit(9),
        commit(10),
        commit(20, producer_id=1),
        *last,
        commit(later),
        commit(7, partition=1),
    )
    found = restored([copy], ENDS, {1: Rewind(0, 15)})
    assert {
        key[1]: value.offset for key, value in loaded(found.groups).offsets.of_group("g").items()
    } == {0: expected, 1: 7}
    assert found.groups.moved_groups == (
        [MovedGroup("g", "orders", 0, later, 10, "transaction")] if later > 10 else []
    )


def test_one_commit_is_later_for_one_partition_and_earlier_for_another() -> None:
    records = (
        CoordinatorRecord(OffsetKey("g", "orders", index), OffsetValue(offset, 3, "", 5))
        for index, offset in enumerate((20, 50))
    )
    both = encode_batch(
        [Record(index, 0, *codec.encode(record)) for index, record in enumerate(records)]
    )
    first = log(commit(10), commit(20, producer_id=1), marker(1, time_ms=20), both)
    second = log(commit(60, partition=1, producer_id=1), marker(1, time_ms=30), start_offset=5)
    found = restored([[*first, *second]], ENDS, {1: Rewind(0, 15)})
    assert {
        key[1]: value.offset for key, value in loaded(found.groups).offsets.of_group("g").items()
    } == {0: 10, 1: 50}


def test_a_later_commit_outside_a_transaction_is_no_earlier_offset_and_a_deletion_stays() -> None:
    batches = (commit(20, producer_id=1), marker(1, time_ms=20), commit(21))
    rewinds = {1: Rewind(0, 15)}
    assert restored([log(*batches)], ENDS, rewinds).groups.moved_groups == [
        MovedGroup("g", "orders", 0, 21, 0, "transaction")
    ]
    found = restored([log(*batches, start_offset=50)], ENDS, rewinds)
    assert (found.groups.moved_groups, found.rewinds) == ([], {})  # So the transaction is listed.
    copy = log(commit(10), *batches, batch(OffsetKey("g", "orders", 0), None))
    assert restored([copy], ENDS, rewinds).groups.group_count == 0


def test_a_group_that_cannot_go_back_does_not_hold_back_another() -> None:
    batches = [
        commit(1, producer_id=1),
        marker(1, time_ms=10),
        commit(2, producer_id=1),
        marker(1, time_ms=20),
    ]
    batches += [commit(9, "new", producer_id=2), marker(2, time_ms=20)]
    rewinds = dict.fromkeys((1, 2), Rewind(0, 15))
    found = restored([log(*batches, start_offset=50)], ENDS, rewinds)
    assert (found.groups.moved_groups, list(found.rewinds)) == (
        [MovedGroup("g", "orders", 0, 2, 1, "transaction")],
        [1],
    )
    # Now the offset that stays hides that of 1.
    batches += [commit(3, producer_id=2), marker(2, time_ms=30)]
    found = restored([log(*batches, start_offset=50)], ENDS, rewinds)
    assert (found.groups.moved_groups, found.rewinds) == ([], {})
