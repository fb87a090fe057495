"""The part "sites": moves, failovers and a link that goes down.

Each event has an office or a shop with topics of its own, so that they can come in any order.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Final

from clusters.local_cluster import HOST
from confluent_kafka import Consumer

from raftlog.clients.children.processes import kill_processes, raftlog_command, start_process
from tests.kafka_node import running_old_kafka
from tests.waiting import WAIT_S, eventually

from ..health import Cause
from ..programs import BILLING
from ..sites.moving_shop import PATTERNS, MovingShop
from ..sites.office import PARTITIONS, Office
from ..sites.world import JOB, SitesWorld

type SitesEvent = Callable[[SitesWorld], None]

OLD_RELEASE: Final = "2.8"
FAILOVER_COUNT: Final = 20
BACKLOG_BYTES: Final = 200_000  # About the size of 200 invoices.
LINK_DOWN: Final = Cause("jobs", f"job {JOB} is retrying", logged_by="jobs", logged_as="source")
GROUPS_HELD_BACK: Final = Cause("jobs", "the offsets of all groups are held back")


def move_from_old_kafka(world: SitesWorld) -> None:
    """Follow `raftlog docs leave-kafka`. Another team's consumer stays in the old cluster."""
    directory = world.directory / "kafka"
    directory.mkdir()
    with running_old_kafka(directory, OLD_RELEASE) as old:
        others = world.open_office("others", old)
        office = world.open_office("moving", old)
        settings = {"bootstrap.servers": old, "group.id": "others-reports"}
        with contextlib.closing(Consumer(settings)) as consumer:
            consumer.subscribe([others.invoices])
            eventually(lambda: consumer.poll(0.1) or consumer.assignment(), "the other consumer")
            with world.mirroring(office, {"from": old, "groups": True}):
                office.work(100)
                office.take_orders(50)  # Consumers need not reach the end first.
                _promote(world, office, source=old, target=world.standby.servers)
        assert not others.ids_in(world.standby.servers, others.orders), "other topics were copied"
    office.work(50)
    office.check()


def link_is_down(world: SitesWorld) -> None:
    office = world.open_office("outage")
    with world.mirroring(office, {"groups": True}):
        world.standby.health.set_causes(LINK_DOWN, GROUPS_HELD_BACK)
        world.link.fail()
        office.work(200)
        world.expect_finding(LINK_DOWN, explaining=world.link.address)
        world.link.repair()
        world.wait_for_copy(office)
        world.settle()
    office.check()


def edge_shortens_its_retention(world: SitesWorld) -> None:
    """The centre is to keep a year, as in `raftlog docs edge-to-centre`."""
    office = world.open_office("edge")
    world.main.run(f"raftlog topics alter {office.invoices} -c segment.bytes=40000")
    with world.mirroring(office, {"topic-config": ["retention.ms=365d"]}):
        office.work(200)
        world.wait_for_copy(office)
        history = office.ids_in(office.servers, office.invoices)
        limits = "-c retention.bytes=20000 -c retention.ms=1h -c segment.ms=654321"
        world.main.run(f"raftlog topics alter {office.invoices} {limits} --yes")
        describe = f"raftlog configs get topic {office.invoices} segment.ms"
        eventually(lambda: "654321" in world.standby.run(describe), "the mirror to see the change")
        # The centre's retention has had its turn when it has emptied a topic that came later.
        clock = Office("edge-clock", world.standby.servers, timeout_s=WAIT_S)
        world.standby.run(f"raftlog topics create {clock.orders} -p {PARTITIONS} -c retention.ms=1")
        clock.take_orders(1)
        eventually(lambda: not clock.ids_in(clock.servers, clock.orders), "the centre's retention")
        eventually(
            lambda: office.ids_in(office.servers, office.invoices) < history, "the edge's retention"
        )
        kept = office.ids_in(world.standby.servers, office.invoices)
        assert kept == history, f"the centre has {kept.total()} of {history.total()} invoices"


def deleted_topic_is_brought_back(world: SitesWorld) -> None:
    """Follow `raftlog docs restore`."""
    office = world.open_office("undo")
    office.take_orders(30)
    world.main.run("raftlog cluster archive")
    world.main.run(f"raftlog topics delete {office.orders} --yes")
    world.main.run("raftlog cluster archive")

    before = world.directory / "before"
    port = world.spare_ports[0]
    place = "--dir", before, "--nodes", 1, "--base-port", port
    world.operate("restore", world.archive, "--deleted", office.orders, "--read-only", *place)
    world.operate("up", "--detach", "--no-console", "--dir", before)
    try:
        clusters = "--from", f"{HOST}:{port}", "--to", office.servers
        _mirror_to_main(world, *clusters, office.orders)
        world.operate("mirror", "promote", *clusters, office.orders)
    finally:
        world.operate("down", "--dir", before)
    office.work(50)
    office.check()


def failovers_while_the_mirror_lags(world: SitesWorld) -> None:
    """The link fails at random points of a backlog. Each order on the standby gets its invoice."""
    for number in range(FAILOVER_COUNT):
        office = world.open_office(f"failover-{number}")
        _fail_over(world, office)
        office.work(20)
        office.check()


def way_back(world: SitesWorld) -> None:
    """Follow "Go back" in `raftlog docs standby-site`."""
    office = world.open_office("back")
    _fail_over(world, office)
    office.work(50)
    world.main.run(f"raftlog topics delete {office.orders} {office.invoices} --yes")
    clusters = "--from", office.servers, "--to", world.main.servers
    _mirror_to_main(world, *clusters, office.pattern, "--groups")
    office.take_orders(30)
    _promote(world, office, source=office.servers, target=world.main.servers)
    office.work(50)
    office.check()


def shop_loses_its_sites(world: SitesWorld) -> None:
    """The shop fails over under load, does so again in the other direction, and is restored."""
    # A site that is given up is not healthy. The shop asks the doctor of its current one.
    with (
        world.main.health.paused(),
        world.standby.health.paused(),
        contextlib.closing(MovingShop(world)) as shop,
    ):
        shop.open()
        for site in (world.standby, world.main):
            _fail_over_shop(world, shop, site.servers)
        _restore_shop(world, shop)
        for site in (world.main, world.standby):
            site.run(f"raftlog groups delete {BILLING} --yes")


def _fail_over_shop(world: SitesWorld, shop: MovingShop, target: str) -> None:
    mirror = "mirror", "--from", shop.servers, "--to", target, *PATTERNS, "--groups"
    world.operate(*mirror, "--until-end")
    shop.note_restore_point()
    process = start_process(raftlog_command(*mirror), shop.directory / "mirror.log")
    try:
        shop.take_orders(world.random.randrange(150, 300))
        assert process.poll() is None, "the mirror has ended"
    finally:
        kill_processes([process])
    shop.take_orders(50)
    shop.give_up_site()
    world.operate("mirror", "promote", "--to", target, "--force", "--yes", *PATTERNS)
    shop.continue_at(target)


def _restore_shop(world: SitesWorld, shop: MovingShop) -> None:
    world.main.run("raftlog cluster archive")
    shop.note_restore_point()
    shop.take_orders(100)
    restored = world.directory / "restored"
    port = world.spare_ports[0]
    place = "--dir", restored, "--nodes", 1, "--base-port", port
    # With --download, the first site keeps its archive for the other events.
    world.operate("restore", world.archive, "--download", *place)
    shop.take_orders(50)
    shop.give_up_site()
    world.operate("up", "--detach", "--no-console", "--dir", restored)
    try:
        shop.continue_at(f"{HOST}:{port}")
        shop.stop()
    finally:
        world.operate("down", "--dir", restored)


def _fail_over(world: SitesWorld, office: Office) -> None:
    with world.mirroring(office, {"groups": True, "interval": 0.2, "rate": "50KiB"}):
        world.standby.health.set_causes(LINK_DOWN, GROUPS_HELD_BACK)
        world.link.fail()
        office.work(200)
        world.link.fail(after_bytes=world.random.randrange(1, BACKLOG_BYTES))
        eventually(lambda: world.link.is_down, "the link to fail")
        forced = "--to", world.standby.servers, "--force", "--yes"
        world.operate("mirror", "promote", *forced, office.pattern)
    world.link.repair()
    office.fail_over(world.standby.servers)


def _mirror_to_main(world: SitesWorld, *arguments: str) -> None:
    # The command creates a job's topic before its first report. Until then, doctor skips it.
    with world.main.health.paused():
        world.operate("mirror", *arguments, "--until-end")


def _promote(world: SitesWorld, office: Office, *, source: str, target: str) -> None:
    world.operate("mirror", "promote", "--from", source, "--to", target, office.pattern)
    office.servers = target


EVENTS: Final = (
    move_from_old_kafka,
    link_is_down,
    edge_shortens_its_retention,
    deleted_topic_is_brought_back,
    failovers_while_the_mirror_lags,
    way_back,
    shop_loses_its_sites,
)
