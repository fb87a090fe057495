"""No crash makes the journal lose a record, or bring one back. See one_log/journal_sweep.py."""

from __future__ import annotations

from unittest import mock

import pytest

from raftlog.storage.journal import replay, writer
from raftlog.storage.journal.tickets import Ticket
from raftlog.storage.log.flushing import LogFlusher
from tests.simulation.one_log.journal_sweep import OPERATIONS, first_failure

SAMPLE = (0, 13)
WHOLE = [pytest.param(seed, 1, marks=pytest.mark.soak) for seed in range(3)]


@pytest.mark.parametrize(("seed", "step"), [SAMPLE, *WHOLE])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_crash_at_any_point_keeps_all_promises(operation: str, seed: int, step: int) -> None:
    assert first_failure(operation, seed=seed, step=step) is None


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
        ("truncate_and_append", Ticket, "revoke", lambda _self: None),
        ("compact", LogFlusher, "revoke_expired_ticket", nothing),
        ("set_aside", Ticket, "_sync_abandoned", nothing),
        ("slow_retirement", writer.Journal, "_stated_first_needed", always(1 << 60)),
    ],
)
def test_the_sweep_finds_a_planted_bug(operation: str, owner, name: str, wrong) -> None:
    with mock.patch.object(owner, name, wrong, create=isinstance(wrong, property)):
        assert first_failure(operation, step=2)
