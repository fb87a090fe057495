"""What happens to the shop's own programs, and to the services around them."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Final

from raftlog.base.lateness import LATE_AFTER_S

from ..event import Event
from ..health import Cause
from ..payments import DECLINED, FAILED
from ..programs import BILLING, INVOICES, WEB
from ..world import World

WORKERS: Final = 2
THREADS: Final = 8  # The number of threads in each worker.
LOCK_S: Final = 30  # The default of share.record.lock.duration.ms.
WINDOW: Final = 2000  # The default of share.partition.max.record.locks.
ATTEMPTS: Final = 10  # What `raftlog.work` sets.
OUTAGE_S: Final = 5
WEEKEND_S: Final = 2 * 24 * 3600

NO_WORKER: Final = Cause("queues", r"group billing has no worker")
FAILING: Final = Cause("queues", r"group billing has .* after a failure", logged_by=BILLING)
GIVEN_UP: Final = Cause("dead-letters", r"group billing has .* dead letter", logged_by=BILLING)


def consumers_start_before_their_topic(world: World) -> None:
    world.programs.start(BILLING, WORKERS)
    world.health.expect_rebalances(INVOICES, 2)  # Its member joins, and the topic appears.
    world.programs.start(INVOICES)
    _wait_for_members(world, BILLING, WORKERS)
    _wait_for_members(world, INVOICES, 1)
    assert "orders" not in world.topics.names(), "a consumer has created its topic"
    world.programs.start(WEB)
    world.customers.order(100)  # Enough to fill all pools. Later costs are compared with these.
    world.customers.click(100)
    world.warehouse.update_stock()


def burst(world: World) -> None:
    """One thread would need longer for these jobs than a lock lasts."""
    with world.payments.taking(0.4):
        world.customers.order(200)
        world.customers.click(2000)
        world.settle()


def bulk_import(world: World) -> None:
    """A marketplace delivers its orders at once, so each batch has far more jobs than can run."""
    world.customers.import_orders(1500, in_bulk=True)


def backlog_after_a_weekend(world: World) -> None:
    world.programs.stop(world.programs.running(BILLING))
    with world.trouble(NO_WORKER):
        world.customers.import_orders(1500, age_s=WEEKEND_S)
        time.sleep(LATE_AFTER_S)  # Despite their timestamps, the orders have only just arrived.
        world.expect_finding(NO_WORKER, saying="1,500 jobs")
        world.programs.start(BILLING, WORKERS)


def one_slow_job(world: World) -> None:
    """It outlasts its lock, and more jobs pass it than a partition may have in flight."""
    slow = world.customers.new_orders(1)
    with world.payments.holding(slow):
        world.customers.send(slow)
        world.wait(lambda: world.payments.held, "the slow job to start")
        with world.lasting(LOCK_S + 5):
            others = world.customers.import_orders(WINDOW + 200)
            world.wait_for_bills(others)


def one_job_always_fails(world: World) -> None:
    [broken] = orders = world.customers.new_orders(1)
    world.ledger.expect_dead_letters(orders)
    with _short_backoff(world), world.trouble(FAILING, GIVEN_UP):
        with world.payments.answering(FAILED, orders):
            world.customers.send(orders)
            world.wait_for_bills(world.customers.order(50))
            world.expect_finding(GIVEN_UP, saying="has 1 dead letter")
        runs = world.payments.refusals[broken["id"]]
        assert runs == ATTEMPTS, f"the job was given up after {runs} runs, not {ATTEMPTS}"
        world.health.follow_advice(GIVEN_UP, when="the cause is fixed")


def payment_service_is_down(world: World) -> None:
    with world.trouble(FAILING), world.payments.down(), world.lasting(OUTAGE_S):
        world.customers.order(100)
        world.expect_finding(FAILING)


def deployment(world: World) -> None:
    """Each program is replaced. The old workers get SIGTERM in the middle of their jobs."""
    programs = world.programs
    old = programs.running(BILLING)
    with _all_threads_busy(world, WORKERS):
        programs.ask_to_stop(old)
        programs.start(BILLING, WORKERS)
        world.wait_for_bills(world.customers.order(30))
    programs.wait_until_stopped(old)
    world.health.expect_rebalances(INVOICES, 2)  # Its member leaves, and another joins.
    for role in (INVOICES, WEB):
        world.customers.order(30)
        programs.stop(programs.running(role))
        programs.start(role)
    world.customers.order(30)


def workers_are_added_and_removed(world: World) -> None:
    world.programs.start(BILLING, 2)
    leaving = world.random.sample(world.programs.running(BILLING), 2)
    with _all_threads_busy(world, WORKERS + 2):
        world.customers.order(100)
        world.programs.ask_to_stop(leaving)
    world.programs.wait_until_stopped(leaving)


def field_is_added(world: World) -> None:
    """The shop knows `currency`, which older orders lack. It does not know `gift` yet."""
    world.customers.order(20, currency="CHF")
    world.customers.import_orders(20, currency="SEK", gift={"note": "Grattis på födelsedagen"})
    world.customers.order(20)


def malformed_events(world: World) -> None:
    """The web service refuses one, but another team's script writes straight to the topic."""
    status = world.customers.post("/orders", {"id": "no-price", "customer": "anna"})
    assert status == 422, f"the web service has answered a malformed order with {status}"
    with world.trouble(GIVEN_UP):
        world.customers.import_malformed([b'{"id": "cut', b"\xff\xfe", b'{"cents": "ten"}', None])
        world.wait_for_bills(world.customers.order(20))
        world.expect_finding(GIVEN_UP, saying="has 4 dead letters")
        world.health.follow_advice(GIVEN_UP, when="gives up all", confirms=True)


def dead_letters_are_retried(world: World) -> None:
    """The first retry is too early for some of them. No retry may repeat an invoice."""
    orders = world.customers.new_orders(12)
    still_declined = orders[:5]
    world.ledger.expect_dead_letters(orders + still_declined)
    with world.trouble(GIVEN_UP):
        with world.payments.answering(DECLINED, orders):
            world.customers.send(orders)
            world.expect_finding(GIVEN_UP, saying="has 12 dead letters")
        with world.payments.answering(DECLINED, still_declined):
            world.health.follow_advice(GIVEN_UP, when="the cause is fixed")
            world.expect_finding(GIVEN_UP, saying="has 5 dead letters")
        world.health.follow_advice(GIVEN_UP, when="the cause is fixed")


def _wait_for_members(world: World, group: str, count: int) -> None:
    def have_joined() -> bool:
        exists = any(each.name == group for each in world.admin.list_groups())
        return exists and len(world.admin.describe_group(group).members) == count

    world.wait(have_joined, f"the members of group {group}")


@contextlib.contextmanager
def _all_threads_busy(world: World, workers: int) -> Iterator[None]:
    """Give each thread of the workers a job that lasts as long as the block."""
    orders = world.customers.new_orders(workers * THREADS)
    with world.payments.holding(orders):
        world.customers.send(orders)
        world.wait(lambda: len(world.payments.held) == len(orders), "a job for each thread")
        yield


@contextlib.contextmanager
def _short_backoff(world: World) -> Iterator[None]:
    """Compress the minutes between a job's first and last attempt into seconds."""
    name = "share.release.backoff.ms"
    usual = world.admin.describe_configs("group", BILLING)[name].value
    world.admin.alter_configs("group", BILLING, configs={name: 10})
    yield
    world.admin.alter_configs("group", BILLING, configs={name: usual})


OPENING: Final = Event(consumers_start_before_their_topic)
EVENTS: Final = (
    Event(burst),
    Event(bulk_import),
    Event(backlog_after_a_weekend),
    Event(one_slow_job),
    Event(one_job_always_fails),
    Event(payment_service_is_down, is_short=True),
    Event(deployment),
    Event(workers_are_added_and_removed),
    Event(field_is_added),
    Event(malformed_events),
    Event(dead_letters_are_retried, is_short=True),
)
