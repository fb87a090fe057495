"""Decisions about transactional ids: epochs, fencing, repeated requests, timeouts and elections."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from transaction_world import SETTINGS, START_WALL_MS, World, partition

from raftlog.base.errors import (
    ApiError,
    ConcurrentTransactions,
    ErrorCode,
    InvalidProducerIdMapping,
    InvalidRequest,
    InvalidTransactionTimeout,
    InvalidTxnState,
    ProducerFenced,
    TransactionalIdNotFound,
)
from raftlog.node.core.coordinators.transactions.records import TransactionRecord
from raftlog.node.core.coordinators.transactions.transaction import (
    EPOCH_MAX,
    Producer,
    State,
    Transaction,
)


def at_epoch(epoch: int) -> World:
    """Return a world in which the id `a` has this epoch of producer 1."""
    transaction = Transaction(
        producer_id=1, epoch=epoch, timeout_ms=60_000, updated_ms=START_WALL_MS
    )
    return World(records=[TransactionRecord("a", transaction)])


def refused(error: type[ApiError], world: World, request: Callable[[], object]) -> None:
    """A request is refused, and changes nothing."""
    written = len(world.log)
    with pytest.raises(error):
        request()
    assert len(world.log) == written


def test_a_transaction_is_prepared_marked_and_completed():
    world = World()
    producer = world.init("a")
    assert producer == Producer(101, 0)
    world.add("a", producer, "t-0", "t-1")
    world.add("a", producer, "u-0")
    assert world.state("a").state is State.ONGOING
    following = world.end("a", producer, committed=True)
    assert following == Producer(101, 1)
    refused(ConcurrentTransactions, world, lambda: world.add("a", following, "t-0"))
    refused(ConcurrentTransactions, world, lambda: world.end("a", following, committed=True))
    (markers,) = world.write_markers()
    assert (
        markers.producer_id,
        markers.producer_epoch,
        markers.coordinator_epoch,
        markers.committed,
    ) == (101, 1, 1, True)
    assert markers.partitions == {partition("t-0"), partition("t-1"), partition("u-0")}
    assert world.state("a").state is State.COMPLETE_COMMIT
    refused(ProducerFenced, world, lambda: world.add("a", producer, "t-0"))
    world.add("a", following, "t-0")


def test_older_clients_keep_their_epoch():
    world = World()
    producer = world.init("a")
    for committed in (True, False):
        world.add("a", producer, "t-0", version=0)
        assert world.end("a", producer, committed=committed, version=0) == producer
        refused(
            ConcurrentTransactions,
            world,
            lambda: world.end("a", producer, committed=True, version=0),
        )
        (markers,) = world.write_markers()
        assert (markers.producer_epoch, markers.transaction_version, markers.committed) == (
            0,
            0,
            committed,
        )
        assert world.end("a", producer, committed=committed, version=0) == producer
        refused(
            InvalidTxnState,
            world,
            lambda committed=committed: world.end(
                "a", producer, committed=not committed, version=0
            ),
        )


def test_partitions_are_verified():
    world = World()
    producer = world.init("a")
    world.add("a", producer, "t-0")
    asked = {partition("t-0"), partition("t-1")}
    codes = world.shard.verify_partitions("a", producer, asked)
    assert codes == {
        partition("t-0"): ErrorCode.none,
        partition("t-1"): ErrorCode.transaction_abortable,
    }
    for other, error in (
        (Producer(101, 1), ProducerFenced),
        (Producer(7, 0), InvalidProducerIdMapping),
    ):
        refused(error, world, lambda other=other: world.shard.verify_partitions("a", other, asked))
    world.end("a", producer, committed=True)
    refused(
        ConcurrentTransactions,
        world,
        lambda: world.shard.verify_partitions("a", Producer(101, 1), asked),
    )


def test_a_new_producer_fences_the_old_one():
    world = World()
    old = world.init("a")
    world.add("a", old, "t-0")
    with pytest.raises(ConcurrentTransactions):
        world.init("a")
    (markers,) = world.write_markers()
    assert (markers.committed, markers.producer_epoch) == (False, 1)
    new = world.init("a")
    assert new == Producer(101, 2)
    refused(ProducerFenced, world, lambda: world.add("a", old, "t-0"))
    refused(ProducerFenced, world, lambda: world.end("a", old, committed=True))
    refused(ProducerFenced, world, lambda: world.init("a", old))
    world.add("a", new, "t-0")
    refused(ProducerFenced, world, lambda: world.init("a", old))


@pytest.mark.parametrize("fails_over", [False, True], ids=["same coordinator", "failover"])
def test_a_repeated_request_gets_the_same_answer(fails_over: bool):
    world = World()
    first = world.init("a")

    def response_gets_lost() -> None:
        if fails_over:
            world.failover()

    second = world.init("a", first)
    assert second == Producer(101, 1)
    response_gets_lost()
    assert world.init("a", first) == second
    world.add("a", second, "t-0")
    refused(ProducerFenced, world, lambda: world.init("a", first))
    third = world.end("a", second, committed=True)
    response_gets_lost()
    refused(ConcurrentTransactions, world, lambda: world.end("a", second, committed=True))
    world.write_markers()
    assert world.end("a", second, committed=True) == third == Producer(101, 2)
    refused(InvalidTxnState, world, lambda: world.end("a", second, committed=False))
    assert world.init("a", second) == third


@pytest.mark.parametrize(
    ("epoch", "last"),
    [
        pytest.param(5, Producer(1, 4), id="previous epoch"),
        pytest.param(0, Producer(9, EPOCH_MAX - 1), id="previous producer id"),
    ],
)
def test_a_request_to_kafkas_coordinator_is_repeated_here(epoch: int, last: Producer):
    """Kafka does not store the producer's last epoch."""
    ended = Transaction(
        producer_id=1,
        previous_producer_id=9,
        epoch=epoch,
        timeout_ms=60_000,
        state=State.COMPLETE_COMMIT,
        updated_ms=START_WALL_MS,
        started_ms=START_WALL_MS,
        client_version=2,
    )
    world = World(records=[TransactionRecord("a", ended)])
    assert world.end("a", last, committed=True) == Producer(1, epoch)
    assert world.init("a", last) == Producer(1, epoch)


def test_an_abort_without_a_transaction_gives_a_new_epoch():
    world = World()
    producer = world.init("a")
    refused(InvalidTxnState, world, lambda: world.end("a", producer, committed=True))
    refused(InvalidTxnState, world, lambda: world.end("a", producer, committed=False, version=0))
    following = world.end("a", producer, committed=False)
    assert following == Producer(101, 1)
    assert world.state("a").state is State.COMPLETE_ABORT
    assert not world.work
    assert world.end("a", producer, committed=False) == following
    assert world.end("a", following, committed=False) == Producer(101, 2)


def test_a_new_producer_id_replaces_one_whose_epochs_have_run_out():
    world = at_epoch(EPOCH_MAX - 2)
    last = world.end("a", Producer(1, EPOCH_MAX - 2), committed=False)
    assert last == Producer(1, EPOCH_MAX - 1)
    world.add("a", last, "t-0")
    following = world.end("a", last, committed=True)
    assert following == Producer(101, 0)
    (markers,) = world.write_markers()
    assert (markers.producer_id, markers.producer_epoch) == (1, EPOCH_MAX)
    assert world.end("a", last, committed=True) == following
    assert world.init("a", last) == following
    assert world.init("a", following) == Producer(101, 1)
    refused(ProducerFenced, world, lambda: world.init("a", last))

    world = at_epoch(EPOCH_MAX - 1)
    assert world.init("a") == Producer(101, 0)
    refused(ProducerFenced, world, lambda: world.init("a", Producer(1, EPOCH_MAX - 1)))


def test_a_producer_goes_on_after_a_timeout_in_its_last_epoch():
    world = at_epoch(EPOCH_MAX - 1)
    last = Producer(1, EPOCH_MAX - 1)
    world.add("a", last, "t-0")
    world.wait(60_000)
    world.write_markers()
    assert world.state("a").epoch == EPOCH_MAX
    refused(InvalidTxnState, world, lambda: world.end("a", last, committed=False))
    assert world.init("a", last) == Producer(101, 0)


@pytest.mark.parametrize("fails_over", [False, True], ids=["same coordinator", "failover"])
def test_a_transaction_that_takes_too_long_is_aborted(fails_over: bool):
    world = World()
    producer = world.init("a", timeout_ms=10_000)
    world.wait(5000)
    world.add("a", producer, "t-0")
    world.wait(5000)
    world.add("a", producer, "t-1")
    if fails_over:
        world.failover()
        # The new coordinator can't tell the transaction's age from an error of a clock.
        world.wait(5000)
    world.wait(4999)
    assert world.state("a").state is State.ONGOING
    world.wait(1)
    (markers,) = world.write_markers()
    assert (markers.committed, markers.producer_epoch, len(markers.partitions)) == (False, 1, 2)
    refused(InvalidTxnState, world, lambda: world.end("a", producer, committed=True))
    refused(ProducerFenced, world, lambda: world.add("a", producer, "t-0"))
    refused(ProducerFenced, world, lambda: world.end("a", producer, committed=True, version=0))
    assert world.end("a", producer, committed=False) == Producer(101, 1)


@pytest.mark.parametrize("fails_over", [False, True], ids=["same coordinator", "failover"])
def test_a_transaction_that_began_while_the_clock_was_ahead_times_out(fails_over: bool):
    world = World()
    producer = world.init("a", timeout_ms=10_000)
    world.ahead_ms = 3_600_000
    world.add("a", producer, "t-0")
    world.ahead_ms = 0
    if fails_over:
        world.failover()
    world.wait(10_000)
    assert world.state("a").state is State.PREPARE_ABORT


@pytest.mark.parametrize("fails_over", [False, True], ids=["same coordinator", "failover"])
@pytest.mark.parametrize(
    "jump_minutes", [-60, -2, 2, 60], ids=["-60 minutes", "-2 minutes", "2 minutes", "60 minutes"]
)
def test_a_clock_that_is_set_ends_no_healthy_transaction(fails_over: bool, jump_minutes: int):
    world = World()
    idle = world.init("idle")
    producer = world.init("a", timeout_ms=60_000)
    world.add("a", producer, "t-0")
    world.wait(1000)
    world.ahead_ms = jump_minutes * 60_000
    if fails_over:
        world.failover()
    world.wait(1000)
    world.add("a", producer, "t-1")
    world.wait(57_000)
    world.add("idle", idle, "t-0")
    assert world.state("a").state is State.ONGOING
    world.wait(2000 if fails_over else 1000)
    assert world.state("a").state is State.PREPARE_ABORT


def test_a_transaction_that_was_left_open_for_long_ends_at_once():
    """The cluster was stopped for a night."""
    world = World()
    world.add("a", world.init("a"), "t-0")
    world.ahead_ms = 8 * 3_600_000
    world.failover()
    assert world.state("a").state is State.PREPARE_ABORT


def test_ids_without_transactions_expire():
    world = World()
    producer = world.init("a")
    world.wait(SETTINGS.transactional_id_expiration_ms - 1)
    world.add("a", producer, "t-0")
    producer = world.end("a", producer, committed=True)
    world.wait(SETTINGS.transactional_id_expiration_ms)
    assert world.state("a").state is State.PREPARE_COMMIT
    world.write_markers()
    world.wait(SETTINGS.transactional_id_expiration_ms - 1)
    assert world.state("a").state is State.COMPLETE_COMMIT
    world.wait(1)
    with pytest.raises(TransactionalIdNotFound):
        world.state("a")
    refused(InvalidProducerIdMapping, world, lambda: world.add("a", producer, "t-0"))
    world.failover()
    assert not world.shard.transactions
    assert world.init("a", producer) == Producer(102, 0)


def test_the_next_coordinator_asks_for_the_markers_again():
    world = World()
    for name in ("a", "b", "c"):
        world.add(name, world.init(name), "t-0")
    world.end("a", Producer(101, 0), committed=True)
    world.end("b", Producer(102, 0), committed=False)
    world.failover()
    assert {
        (work.transactional_id, work.committed, work.coordinator_epoch) for work in world.work
    } == {("a", True, 2), ("b", False, 2)}
    world.write_markers()
    assert [world.state(name).state for name in ("a", "b", "c")] == [
        State.COMPLETE_COMMIT,
        State.COMPLETE_ABORT,
        State.ONGOING,
    ]


def test_bad_requests_are_refused():
    world = World()
    timeout_ms_max = SETTINGS.transaction_max_timeout_ms
    refused(InvalidRequest, world, lambda: world.init(""))
    refused(InvalidRequest, world, lambda: world.add("", Producer(1, 0), "t-0"))
    refused(InvalidRequest, world, lambda: world.end("", Producer(1, 0), committed=True))
    refused(InvalidRequest, world, lambda: world.state(""))
    for timeout_ms in (-1, 0, timeout_ms_max + 1):
        refused(
            InvalidTransactionTimeout,
            world,
            lambda timeout_ms=timeout_ms: world.init("a", timeout_ms=timeout_ms),
        )
    producer = world.init("a", timeout_ms=timeout_ms_max)
    for other in (Producer(7, 0), Producer(7, 1)):
        refused(InvalidProducerIdMapping, world, lambda other=other: world.add("a", other, "t-0"))
        refused(
            InvalidProducerIdMapping,
            world,
            lambda other=other: world.end("a", other, committed=False),
        )
        refused(ProducerFenced, world, lambda other=other: world.init("a", other))
    refused(InvalidProducerIdMapping, world, lambda: world.end("b", producer, committed=True))
    refused(ProducerFenced, world, lambda: world.add("a", Producer(101, 1), "t-0"))


def test_markers_of_an_earlier_transaction_do_not_complete_the_next_one():
    world = World()
    producer = world.init("a")
    world.add("a", producer, "t-0")
    producer = world.end("a", producer, committed=True)
    late = world.write_markers()
    world.add("a", producer, "t-0")
    world.end("a", producer, committed=True)
    own = world.work
    world.work = late
    world.write_markers()
    assert world.state("a").state is State.PREPARE_COMMIT
    world.work = own
    world.write_markers()
    assert world.state("a").state is State.COMPLETE_COMMIT
