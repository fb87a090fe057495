"""No crash makes the journal lose a record, or bring one back. See one_log/journal_sweep.py."""

from __future__ import annotations

from unittest import mock

import pytest

from raftlog.node.storage.journal import ownership, replay, writer
from raftlog.node.storage.journal.tickets import Ticket
from raftlog.node.storage.log.flushing import LogFlusher
from raftlog.node.storage.side_files.inventory import Inventory
from tests.simulation.one_log.journal_sweep import (
    OPERATIONS,
    first_failure,
    first_failure_of_a_copy,
    first_failure_with_a_bad_bit,
)

SAMPLE = (0, 13)
WHOLE = [pytest.param(seed, 1, marks=pytest.mark.soak) for seed in range(3)]


@pytest.mark.parametrize(("seed", "step"), [SAMPLE, *WHOLE])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_crash_at_any_point_keeps_all_promises(operation: str, seed: int, step: int) -> None:
    assert first_failure(operation, seed=seed, step=step) is None


@pytest.mark.parametrize(("seed", "step"), [SAMPLE, *WHOLE])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_later_state_is_copied_over_an_earlier_one(operation: str, seed: int, step: int) -> None:
    assert first_failure_of_a_copy(operation, seed=seed, step=step) is None


@pytest.mark.parametrize("step", [7, pytest.param(1, marks=pytest.mark.soak)])
@pytest.mark.parametrize("position", [7, 11, 15, 100], ids=["offset", "length", "epoch", "value"])
def test_a_bad_bit_and_two_cuts_damage_only_one_batch(position: int, step: int) -> None:
    assert first_failure_with_a_bad_bit(position, step=step) is None


async def nothing(*_: object) -> None:
    pass


def always(value: object) -> property:
    return property(lambda _self: value, lambda _self, _value: None)


@pytest.mark.parametrize(
    ("operation", "owner", "name", "wrong"),
    [
        ("append", replay, "restore_segment", nothing),
        ("append", writer, "_sync_segments", nothing),
        ("roll", Ticket, "sync_segment", nothing),
        ("truncate", Ticket, "revoke_later", Ticket.sync_segment),
        pytest.param(
            "truncate_and_append", Ticket, "revoke", lambda _self: None, marks=pytest.mark.soak
        ),
        pytest.param(
            "compact", LogFlusher, "revoke_expired_ticket", nothing, marks=pytest.mark.soak
        ),
        pytest.param("set_aside", Ticket, "_sync_abandoned", nothing, marks=pytest.mark.soak),
        pytest.param(
            "slow_retirement",
            writer.WriteAheadJournal,
            "_stated_first_needed",
            always(1 << 60),
            marks=pytest.mark.soak,
        ),
    ],
)
def test_the_sweep_finds_a_planted_bug(operation: str, owner, name: str, wrong) -> None:
    with (
        mock.patch.object(owner, name, wrong, create=isinstance(wrong, property)),
        # These checks would hide a ticket that was not revoked.
        mock.patch.object(ownership, "has_other_batches", return_value=()),
        mock.patch.object(ownership, "is_closed_and_flushed", return_value=False),
    ):
        assert first_failure(operation, step=2)


@pytest.mark.parametrize(
    ("operation", "owner", "name", "result"),
    [
        ("stop_and_truncate", Inventory, "may_rely_on", True),
        ("create_alike", ownership, "is_of_another_topic", False),
        ("truncate", ownership, "has_other_batches", ()),
    ],
)
def test_a_copy_needs_each_check(operation: str, owner, name: str, result: object) -> None:
    with mock.patch.object(owner, name, return_value=result):
        assert first_failure_of_a_copy(operation)
