"""Clients that were answered together: how long the first next request waits for the others."""

from __future__ import annotations

import itertools

from raftlog.node.server.apis.produce_returning_clients import (
    FAILURES_MAX,
    TURNS_MAX,
    WAIT_S,
    ReturningClients,
)


def turns_waited(clients: ReturningClients, *arrivals: int, turn_s: float = 0.0) -> int:
    """Let so many requests arrive in each turn, and return how many turns pass before they are
    appended.
    """
    for turn in range(TURNS_MAX + 1):
        clients.came += arrivals[turn] if turn < len(arrivals) else 0
        if not clients.are_coming(5.0 + turn * turn_s):
            return turn
    raise AssertionError("they wait for ever")


def test_the_first_request_waits_for_the_others() -> None:
    clients = ReturningClients()
    assert turns_waited(clients, 1) == 0, "no client was answered before"
    for _ in range(5):
        clients.answered(3)
        assert turns_waited(clients, 1, 0, 0, 1, 1) == 4


def test_a_busy_loop_does_not_wait_for_long() -> None:
    clients = ReturningClients()
    clients.answered(3)
    assert turns_waited(clients, 1, turn_s=WAIT_S / 2) == 2


def test_a_single_client_never_waits() -> None:
    clients = ReturningClients()
    for _ in range(5):
        clients.answered(1)
        assert turns_waited(clients, 1) == 0


def test_waits_in_vain_become_rare_until_one_pays() -> None:
    clients = ReturningClients()
    waits = []
    for number in range(3000):
        clients.answered(4)
        if turns_waited(clients, 1):
            waits.append(number)
    steps = [later - earlier for earlier, later in itertools.pairwise(waits)]
    assert steps[:FAILURES_MAX] == [2**power for power in range(1, FAILURES_MAX + 1)]
    assert set(steps[FAILURES_MAX:]) == {2**FAILURES_MAX}
    while True:
        clients.answered(4)
        if turns_waited(clients, 1, 3):
            break
    clients.answered(4)
    assert turns_waited(clients, 1, 3) == 1, "they came together, so the next ones are waited for"
