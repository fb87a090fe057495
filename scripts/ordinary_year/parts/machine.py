"""What happens to the one machine that runs both the shop and its cluster."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from raftlog.base.system.processes import terminate
from tests.waiting import WAIT_S

from .. import power
from ..event import Event
from ..health import Cause
from ..programs import BILLING, INVOICES, WEB
from ..shop import REPEATED_JOBS_MAX, frozen
from ..world import World
from .application import WORKERS

NIGHT_S: Final = 12  # Longer than the session of a broker.
SLEEP_S: Final = 50  # Longer than the session of a consumer, and than the lock of a job.
PUBLISH_TIMEOUT_S: Final = 30  # As in shop/web.py.
FLUSH_MS: Final = 50  # A cheap SD card.
ORDERS_BEFORE_A_STOP: Final = 100
LOG_RECORDS: Final = 160
LOG_RECORD_BYTES: Final = 32 * 1024
FREE_SHARE: Final = 0.04

# librdkafka can't connect.
UNREACHABLE: Final = Cause("", "", logged_by=INVOICES, logged_as=r"^%3\|")
REFUSED: Final = Cause("", "", logged_by=WEB, logged_as="could not publish")
NEARLY_FULL: Final = Cause("disk-space", r"has .* of .* free")


def off_for_the_night(world: World) -> None:
    """The workers go home first, so some jobs wait until the morning."""
    programs = world.programs
    with _outage(world):
        programs.stop(programs.running(BILLING))
        world.customers.order(50)
        programs.stop(programs.running())
        _note_restarts(world)
        world.cluster.run("raftlog down --dir", world.cluster.directory)
        time.sleep(NIGHT_S)
        world.cluster.start()
        world.cluster.wait_ready()
        _start_shop(world)


def outage_under_requests(world: World) -> None:
    """Only the cluster is down. Each request waits for its own time limit, and for no other."""
    box = world.cluster
    with _outage(world, UNREACHABLE, REFUSED), ThreadPoolExecutor(1) as pool:
        _note_restarts(world)
        box.run("raftlog down --dir", box.directory)
        waits_s = world.customers.order_in_vain()
        limits = {round(wait_s / PUBLISH_TIMEOUT_S) for wait_s in waits_s}
        assert limits == {1}, f"the requests were refused after {sorted(map(round, waits_s))} s"

        # These orders arrive shortly before the cluster is back, and must be accepted.
        ordering = pool.submit(world.customers.order, 20)
        box.start()
        box.wait_ready()
        ordering.result()


def sleep_and_waking(world: World) -> None:
    """The lid is closed in the middle of the work. All processes continue where they were."""
    everything = [*world.cluster.processes(), *world.programs.processes()]
    rush = world.customers.rushing(at_least=ORDERS_BEFORE_A_STOP)
    with _outage(world, UNREACHABLE, REFUSED), rush, frozen(everything):
        time.sleep(SLEEP_S)
    assert all(one.is_running() for one in everything), "a process has not survived the sleep"


def reboot(world: World) -> None:
    """The shop stops before its cluster, as systemd orders it. Then all start at once."""
    box = world.cluster
    with _outage(world, UNREACHABLE):
        with world.customers.rushing(at_least=ORDERS_BEFORE_A_STOP):
            world.programs.stop(world.programs.running())
        _note_restarts(world)
        terminate(box.up)
        assert box.up.wait(WAIT_S) == 0, f"`raftlog up` has stopped with {box.up.returncode}"
        box.start()
        _start_shop(world)
        box.wait_ready()


def power_cut(world: World) -> None:
    """All processes end at once, and the files lose what nobody has flushed."""
    box = world.cluster
    with _outage(world):
        box.disk.write_back()
        with world.customers.rushing(at_least=ORDERS_BEFORE_A_STOP):
            _note_restarts(world)
            power.kill_at_once([*box.processes(), *world.programs.processes()])
        world.programs.kill(world.programs.running())
        box.up.wait()
        box.disk.lose_unflushed()

        box.start()
        box.wait_ready()
        power.check_acknowledged(box.client_settings, world.customers.acknowledged)
        power.check_position(box.client_settings, INVOICES)
        _start_shop(world)


def slow_disk(world: World) -> None:
    """Everything takes longer, but no node is taken for dead, and no job runs twice."""
    with world.cluster.disk.slow(flush_ms=FLUSH_MS):
        world.customers.order(200)
        world.customers.click(1000)
        world.warehouse.update_stock()
        world.settle()


def disk_is_nearly_full(world: World) -> None:
    """Nobody has limited a topic of debug logs. Writes wait until its records are deleted."""
    disk = world.cluster.disk
    topic = "debug-logs"
    world.admin.create_topic(topic, configs={"segment.bytes": 1024 * 1024})
    lines = [(b"", world.random.randbytes(LOG_RECORD_BYTES)) for _ in range(LOG_RECORDS)]
    world.keyed_topics.write(topic, lines, age_s=2 * 24 * 3600).allow_expiry()
    world.health.set_causes(NEARLY_FULL)  # A diagnosis may be running when the disk shrinks.
    with (
        disk.small(round(disk.used_bytes() / (1 - FREE_SHARE))),
        world.trouble(NEARLY_FULL),
        ThreadPoolExecutor(1) as pool,
    ):
        world.expect_finding(NEARLY_FULL, saying="is full")
        writing = pool.submit(world.keyed_topics.write, topic, [(b"", b"a new line")])
        world.expect_finding(NEARLY_FULL)
        assert not writing.done(), "a nearly full disk has taken a record"
        world.health.follow_advice(NEARLY_FULL, when="frees space", confirms=True)
        writing.result()
        world.wait(lambda: not world.health.names(NEARLY_FULL), "the disk to have room")
        world.wait_for_bills(world.customers.order(20))


@contextlib.contextmanager
def _outage(world: World, *causes: Cause) -> Iterator[None]:
    """Ask no doctor until the shop works again: it is on this machine, too."""

    def is_in_sync() -> bool:
        return not any(topic.under_replicated for topic in world.admin.list_topics(internal=True))

    world.health.expect_rebalances(INVOICES, 2)  # Its member leaves, and another joins.
    repeats = world.payments.accepting_repeats(REPEATED_JOBS_MAX)
    with repeats, world.trouble(*causes), world.health.paused():
        yield
        world.wait(is_in_sync, "all replicas to be in sync")
        # The controller would do this a little later, in the middle of the next event.
        world.admin.elect_leaders()
        world.customers.order(20)
        world.settle()


def _note_restarts(world: World) -> None:
    for node in world.cluster.nodes.values():
        world.meter.note_restart(node)


def _start_shop(world: World) -> None:
    world.programs.start(BILLING, WORKERS)
    world.programs.start(INVOICES)
    world.programs.start(WEB)


EVENTS: Final = tuple(
    Event(happen, is_on_one_box=True, is_short=happen is power_cut)
    for happen in (
        off_for_the_night,
        outage_under_requests,
        sleep_and_waking,
        reboot,
        power_cut,
        slow_disk,
        disk_is_nearly_full,
    )
)
