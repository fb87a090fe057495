"""What happens to the cluster: its software, machines, disks, topics and secrets."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import ssl
from pathlib import Path
from typing import Final

from clusters.local_cluster import HOST, Node

from raftlog.base.version import RELEASE
from raftlog.clients.connection.files import replace_file
from raftlog.ops.local.files.node_files import (
    AUTHORITY_FILE,
    DATA_DIRECTORY,
    FOLDER,
    edit_properties,
)
from tests.waiting import WAIT_S

from ..event import Event
from ..maintenance import stopped
from ..programs import BILLING, INVOICES, WEB
from ..warehouse import COMPACTED_BYTES_MAX, SEGMENT_BYTES, STOCK
from ..world import World

DAY_S: Final = 24 * 3600
ORDER_PARTITIONS: Final = 3


def upgrade(world: World) -> None:
    """Follow `raftlog docs upgrade-a-cluster`. The last release leaves logs with gaps behind."""
    all_upgraded = f"brokers 1, 2, 3 run {RELEASE}"
    assert all_upgraded not in world.admin.diagnose().notes, "the nodes have this release already"
    _create(world, "suppliers", f"segment.bytes={SEGMENT_BYTES}")
    _compact_for_a_while(world, "suppliers")
    for node in _in_any_order(world):
        with stopped(world, node):
            world.cluster.install_this_release(node)
            _update_and_compact_stock(world)
    assert all_upgraded in world.admin.diagnose().notes, "a node has not been upgraded"
    world.cluster.run("raftlog cluster features upgrade")
    _restart(world, BILLING)  # Workers set up their group at their start.
    _scrub(world)
    _delete(world, "suppliers")


def node_is_off_for_a_day(world: World) -> None:
    """It misses new and deleted topics, tombstones, and records that expire before it is back."""
    for topic in ("campaign", "drafts", "sessions"):
        _create(world, topic)
    node = _in_any_order(world)[0]
    for topic in ("campaign", "drafts"):
        world.keyed_topics.write(topic, world.warehouse.changes(200))

    with stopped(world, node):
        _delete(world, "campaign", "drafts")
        _create(world, "drafts")
        _create(world, "returns")
        world.cluster.run("raftlog topics add-partitions returns --to 2")
        for topic in ("drafts", "returns", "reviews"):  # The producer creates the last one.
            world.keyed_topics.write(topic, world.warehouse.changes(50))
        sessions = world.warehouse.changes(200)
        world.keyed_topics.write("sessions", sessions, age_s=8 * DAY_S).allow_expiry()
        _wait_for_start(world, "sessions", len(sessions))
        _update_and_compact_stock(world)

    _wait_until_off_disks(world, "campaign")
    _scrub(world)
    _delete(world, "drafts", "returns", "reviews", "sessions")


def machines_are_replaced(world: World) -> None:
    """Follow `raftlog docs add-remove-brokers`. In the end, each replica is a copy of a copy."""
    _update_and_compact_stock(world)
    for node in _in_any_order(world):
        with stopped(world, node):
            with world.health.paused():
                old = node.directory.rename(node.directory.with_name("old-machine"))
                node.directory.mkdir()
                (old / node.log.name).rename(node.log)
            shutil.rmtree(old)
            metrics = f"--set metrics.listener={HOST}:{node.metrics_port}"
            line = f"raftlog cluster replace {node.node_id} {metrics} --dir"
            world.cluster.run(line, node.directory)
    _scrub(world)


def partitions_are_added(world: World) -> None:
    """The running consumers must find the new partitions, and read them from their start."""
    world.health.expect_rebalances(INVOICES, 1)
    world.cluster.run(f"raftlog topics add-partitions orders --to {ORDER_PARTITIONS}")
    for partition in range(ORDER_PARTITIONS):
        world.customers.import_orders(20, partition=partition)
    world.customers.order(20)


def retention_and_policy_change(world: World) -> None:
    _create(world, "prices", f"segment.bytes={SEGMENT_BYTES}", "segment.ms=1h")
    old = world.warehouse.changes(500)
    history = world.keyed_topics.write("prices", old, age_s=3 * DAY_S)
    world.keyed_topics.check()
    history.allow_expiry()
    world.keyed_topics.write("prices", world.warehouse.changes(100))
    world.cluster.run("raftlog topics alter prices --config retention.ms=1d --yes")
    _wait_for_start(world, "prices", len(old))
    world.keyed_topics.check()
    _compact_for_a_while(world, "prices")
    world.customers.order(20)
    _scrub(world)


def compaction_and_scrubs(world: World) -> None:
    """Regular scrubs follow each other, while the cleaner replaces the segments that they read."""
    cluster = world.cluster

    def last_scrubs_s() -> list[float]:
        metric = "kafka_log_scrub_completed_timestamp_seconds"
        return [cluster.figure(node_id, metric) for node_id in cluster.nodes]

    cluster.run("raftlog configs set broker default log.scrub.interval.ms=1000 --yes")
    _scrub(world)  # After it, a broker looks at once whether a regular scrub is due.
    requested_s = max(last_scrubs_s())
    for _ in range(3):
        world.customers.order(20)
        _update_and_compact_stock(world)
    world.wait(lambda: min(last_scrubs_s()) > requested_s, "a regular scrub on each node")
    cluster.run("raftlog configs unset broker default log.scrub.interval.ms --yes")
    _scrub(world)


def directory_moves_to_a_new_disk(world: World) -> None:
    """Follow `raftlog docs several-machines` without `--delete`: the copy keeps merged segments."""
    node = _in_any_order(world)[0]
    data = node.directory / DATA_DIRECTORY
    new_disk = node.directory / "new-disk"
    world.warehouse.update_stock()
    _copy(data, new_disk)
    for _ in range(2):
        _update_and_compact_stock(world)
    with stopped(world, node):
        _copy(data, new_disk)
        segments = f"{STOCK}-*/*.log"
        leftovers = len(list(new_disk.glob(segments))) - len(list(data.glob(segments)))
        assert leftovers > 0, "compaction has removed no segment between the passes"
        shutil.rmtree(data)
        new_disk.rename(data)  # The new disk is mounted where the old one was.
    _scrub(world)
    world.cluster.run("raftlog doctor", node.directory)


def certificates_and_passwords_are_renewed(world: World) -> None:
    """Follow `raftlog docs tls-and-users`. No node restarts."""
    cluster = world.cluster
    for node in _in_any_order(world):
        _renew_certificate(world, node)
        world.wait_for_bills(world.customers.order(10))
    renewed = (cluster.nodes[1].directory / FOLDER / AUTHORITY_FILE).read_text()
    assert renewed != (cluster.security / AUTHORITY_FILE).read_text(), (
        "the authority is the old one"
    )
    replace_file(cluster.security / AUTHORITY_FILE, renewed)
    world.settle()

    password = secrets.token_hex()
    cluster.run("raftlog users set app --yes", stdin=password)
    refused = cluster.attempt("raftlog topics list --client-config", cluster.app_config)
    assert "credentials" in refused.stderr, f"the old password is not refused: {refused.stderr}"
    edit_properties(cluster.app_config, {"sasl.password": password})
    world.health.expect_rebalances(INVOICES, 2)  # Its member leaves, and another joins.
    _restart(world, BILLING, INVOICES, WEB)
    world.customers.order(20)


def _renew_certificate(world: World, node: Node) -> None:
    def served() -> str:
        return ssl.get_server_certificate((HOST, node.port), timeout=WAIT_S)

    old = served()
    key = f"--authority-key={world.cluster.security / 'ca.key'}"
    world.cluster.run("raftlog certificates issue --renew-authority -c", node.config, key)
    world.wait(lambda: served() != old, f"node {node.node_id} to use its new certificate")


def _in_any_order(world: World) -> list[Node]:
    nodes = list(world.cluster.nodes.values())
    return world.random.sample(nodes, len(nodes))


def _restart(world: World, *roles: str) -> None:
    old = [program for role in roles for program in world.programs.running(role)]
    world.programs.stop(old)
    for program in old:
        world.programs.start(program.role)
    world.wait_for_bills(world.customers.order(20))


def _create(world: World, topic: str, *configs: str) -> None:
    world.cluster.run(f"raftlog topics create {topic}", *(f"--config={one}" for one in configs))


def _delete(world: World, *topics: str) -> None:
    world.keyed_topics.check()
    world.cluster.run("raftlog topics delete --yes", *topics)
    for topic in topics:
        del world.keyed_topics.histories[topic]
        _wait_until_off_disks(world, topic)


def _compact_for_a_while(world: World, topic: str) -> None:
    """Leave gaps in a topic whose policy does not explain them."""
    world.keyed_topics.write(topic, world.warehouse.changes()).allow_compaction()
    world.cluster.run(f"raftlog topics alter {topic} --config cleanup.policy=compact --yes")
    _wait_for_compaction(world, topic)
    world.cluster.run(f"raftlog topics alter {topic} --config cleanup.policy=delete --yes")
    world.keyed_topics.write(topic, world.warehouse.changes(400))


def _update_and_compact_stock(world: World) -> None:
    world.warehouse.update_stock()
    _wait_for_compaction(world, STOCK)


def _scrub(world: World) -> None:
    """Nothing was damaged, so a repair is a false alarm."""
    damage = json.loads(world.cluster.run("raftlog cluster scrub --json"))["damage"]
    assert not damage, f"a scrub has found damage: {damage}"
    for node_id in world.cluster.nodes:
        with contextlib.suppress(KeyError):
            repairs = world.cluster.figure(node_id, "kafka_log_repairs_total")
            assert not repairs, f"node {node_id} has made {repairs:.0f} repairs"


def _wait_for_start(world: World, topic: str, offset: int) -> None:
    world.wait(
        lambda: world.admin.describe_topic(topic).partitions[0].start_offset == offset,
        f"the first {offset} records of {topic} to expire",
    )


def _wait_for_compaction(world: World, topic: str) -> None:
    def is_compacted(replica: Path) -> bool:
        try:
            return sum(one.stat().st_size for one in replica.glob("*.log")) <= COMPACTED_BYTES_MAX
        except FileNotFoundError:  # The cleaner is replacing segments.
            return False

    world.wait(lambda: all(map(is_compacted, _replicas(world, topic))), f"compaction of {topic}")


def _wait_until_off_disks(world: World, topic: str) -> None:
    world.wait(lambda: not _replicas(world, topic), f"the deleted topic {topic} to leave the disks")


def _replicas(world: World, topic: str) -> list[Path]:
    """Return the directories of a topic on the running nodes, including renamed ones."""
    nodes = [node for node in world.cluster.nodes.values() if node.running]
    return [path for node in nodes for path in node.directory.glob(f"{DATA_DIRECTORY}/{topic}-*")]


def _copy(source: Path, target: Path) -> None:
    """Copy like `rsync -a`: skip files that vanish, and delete nothing in the target."""
    for folder, _, names in os.walk(source):
        copy = target / Path(folder).relative_to(source)
        copy.mkdir(exist_ok=True)
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                shutil.copy2(Path(folder, name), copy)


UPGRADE: Final = Event(upgrade)
EVENTS: Final = (
    UPGRADE,
    Event(node_is_off_for_a_day),
    Event(machines_are_replaced),
    Event(partitions_are_added),
    Event(retention_and_policy_change, is_short=True),
    Event(compaction_and_scrubs),
    Event(directory_moves_to_a_new_disk),
    Event(certificates_and_passwords_are_renewed),
)
