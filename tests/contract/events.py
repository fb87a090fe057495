"""The columns of the contract. After each of these functions, `rule.resume` starts all readers."""

from __future__ import annotations

import re
import shutil
import threading
import time
from datetime import timedelta
from functools import cache, partial
from pathlib import Path
from typing import Final

from tests.in_process import outcome_of, run_here
from tests.restored import in_kit
from tests.waiting import WAIT_S, eventually

from .readers import Capture, Group, Mirror, Queue, Reader
from .rule import (
    COMPACTED,
    DELETED,
    LOST,
    RECREATED,
    Health,
    check_named,
    check_reported,
    examine,
    follow_advice,
    is_unhealthy,
    wait_for_answer,
)
from .world import Site, World

MINUTE: Final = timedelta(minutes=1)


def kill(world: World) -> None:
    """Each reader gets `kill -9` while records arrive."""
    world.open(ago=MINUTE)
    _deliver(world, 10)
    world.ledger.repeatable = world.write(5)
    world.each(lambda reader: reader.start(is_plain=True))
    world.each(wait_for_answer)
    world.ledger.repeatable |= _trickle(world)
    world.each(Reader.kill)
    world.advance(MINUTE)  # Their sessions and locks expire.
    world.write(5)


def rival(world: World) -> None:
    """A second instance starts while the first one works. Either may give way."""
    world.open()
    _deliver(world, 10)
    for _ in range(2):
        world.each(lambda reader: reader.start(is_plain=True))
        _trickle(world)
        world.each(wait_for_answer)
    world.each(Reader.stop)


def outage(world: World) -> None:
    """The only broker crashes. The readers continue without a restart."""
    world.open({"broker.session.timeout.ms": 3000})
    world.ledger.repeatable = _follow(world)
    with world.site.cluster.kill(1):
        time.sleep(1)
    world.write(5)
    world.each(wait_for_answer)
    world.each(Reader.stop)


def partitions(world: World) -> None:
    """The topic gets more partitions."""
    world.open()
    _deliver(world, 10)
    world.partition_count = 3
    world.site.admin.add_partitions(world.topics, total=3, force=True)
    world.write(9)


def ten_days(world: World) -> None:
    """The readers are off for ten days, and their topics keep ninety."""
    world.open(ago=timedelta(days=10), configs={"retention.ms": "90d"})
    _deliver(world, 10)
    world.write(5)
    world.advance(timedelta(days=10))


def near(world: World) -> None:
    """The readers are off, and retention will delete their next records within an hour."""

    def keep_longer(reader: Reader, health: Health) -> None:
        if reader.is_job:
            left_s = health.statuses[0].retention_left_s
            assert 0 < (left_s or 0) <= 3600, f"its margin is {left_s}"
        advice = health.fix("retention.ms=")
        world.site.run(advice)

    almost_a_week = timedelta(days=7, hours=-1)
    world.open(ago=almost_a_week)
    _deliver(world, 10, as_job=True)
    world.write(5)
    world.advance(almost_a_week)
    examine(world, keep_longer)


def overtaken(world: World) -> None:
    """Retention deletes unread records. That shows before the readers start again."""
    world.open()
    _deliver(world, 10)
    world.ledger.expired = world.write(5)
    world.cause = DELETED
    world.site.admin.delete_records(world.topics, before_offset="latest")
    world.time += MINUTE
    world.write(5)
    # The cluster to which a mirror reports does not see the source.
    examine(world, check_named, [each for each in world.readers if not isinstance(each, Mirror)])


def first_copy(world: World) -> None:
    """Retention deletes the oldest records while each reader waits for its first ones."""

    def overtake(reader: Reader) -> None:
        delay = partial(world.site.cluster.delay, seconds=WAIT_S)
        if isinstance(reader, Queue):
            held = delay("ShareFetch", group=reader.name)
        else:
            held = delay("Fetch", topic=reader.topic)
        with held:
            reader.start()
            eventually(lambda: held.hits, "the first fetch")
            world.site.admin.delete_records(reader.topic, before_offset=10)
        wait_for_answer(reader)
        reader.stop()

    world.open()
    world.ledger.optional = world.write(10)
    world.time += MINUTE
    world.write(5)
    world.each(overtake)


def compacted(world: World) -> None:
    """Compaction removes a tombstone before the readers have seen it."""

    def is_compacted() -> bool:
        cluster.clock.advance(seconds=2)
        world.time += MINUTE / 10
        world.write(1)  # The newest segment is not compacted.
        return all(each.key != b"1" for topic in world.topics for each in cluster.records(topic))

    world.open({"log.cleaner.backoff.ms": 200}, configs={"cleanup.policy": "compact"})
    cluster = world.site.cluster
    _deliver(world, 10)
    world.ledger.deleted = {1}
    world.cause = COMPACTED
    world.send([world.record(1, None)])
    eager = {"delete.retention.ms": 1, "segment.ms": 1000, "min.cleanable.dirty.ratio": 0}
    for topic in world.topics:
        world.site.admin.alter_configs("topic", topic, configs=eager)
    eventually(is_compacted, "compaction")
    world.prevent_repeat = lambda reader: world.site.admin.alter_configs(
        "topic", reader.topic, configs={"delete.retention.ms": "1d"}
    )


def recreated(world: World) -> None:
    """The topic is deleted and created again, and grows beyond the readers' offsets."""
    world.open()
    world.ledger.withdrawn = _deliver(world, 10)
    world.cause = RECREATED
    world.site.admin.delete_topics([reader.topic for reader in world.readers])
    for reader in world.readers:
        if reader.topic in world.topics:
            world.create_topic(reader)
    world.time += MINUTE
    world.write(15)


def truncation(world: World) -> None:
    """An unclean election takes records that were read, and new ones get their offsets."""
    settings = {"unclean.recovery.timeout.ms": 100, "min.insync.replicas": 1}
    world.open(
        settings, nodes=3, assignment=[[2, 3]], configs={"unclean.leader.election.enable": True}
    )
    cluster = world.site.cluster
    _deliver(world, 10)
    cluster.stop(3)
    world.ledger.withdrawn = _deliver(world, 5)
    world.cause = LOST
    cluster.stop(2)
    cluster.restart(3)
    eventually(lambda: {*map(cluster.leader_of, world.topics)} == {3}, "the elections")
    cluster.restart(2)
    world.ledger.repeatable = world.write(10)
    world.each(_rewind, [reader for reader in world.readers if isinstance(reader, Group)])


def _rewind(group: Group) -> None:
    group.catch_up()
    advice = re.search(r"reset it to (\d+)", group.output)
    assert advice, "it has skipped records silently"
    group.site.run(f"groups reset-offsets {group.name} --to-offset {advice[1]} --execute")


def older_files(world: World) -> None:
    """An earlier copy of the files is put back, so the leader epochs repeat."""
    world.open()
    cluster = world.site.cluster
    files = Path(cluster.directory, "node-1")
    _deliver(world, 10)
    cluster.stop(1)
    shutil.copytree(files, world.directory / "copy")
    cluster.restart(1)
    world.ledger.withdrawn = _deliver(world, 5)
    world.cause = LOST
    cluster.stop(1)
    shutil.rmtree(files)
    shutil.copytree(world.directory / "copy", files)
    cluster.restart(1)
    world.write(10)


def restore(world: World) -> None:
    """The cluster is lost. Its archive lacks the last records that were read."""
    archive, left, new = (world.directory / name for name in ("archive", "left", "new"))
    archive.mkdir()
    world.open({"archive.url": str(archive), "archive.interval.ms": 3_600_000})
    _deliver(world, 10)
    world.ledger.repeatable = world.write(3)
    world.site.run("cluster archive")
    shutil.copytree(archive, left, ignore=shutil.ignore_patterns(".*"))
    world.ledger.withdrawn = _deliver(world, 5)
    world.cause = LOST
    world.site.cluster.close()
    run_here("restore", str(left), "--dir", str(new), "--nodes=1", "--yes")
    world.site = Site(world.stack, in_kit(new))
    world.write(10)


def move(world: World) -> None:
    """The readers stop with a backlog, and continue on another cluster."""
    world.open()
    _deliver(world, 10)
    world.write(5)
    standby = world.new_site()
    assert _mirror(world, standby, "--groups") == 0
    _promote(world, standby, "--from", world.site.servers)
    world.write(5)


def failover(world: World) -> None:
    """The standby has all records, but older positions. Another topic was created again."""
    world.open()
    standby = world.new_site()
    admin = world.site.admin
    admin.create_topic("other")
    admin.produce("other", ["old"])
    assert _mirror(world, standby, "--groups") == 0
    admin.delete_topics("other")
    admin.create_topic("other")
    _deliver(world, 10)
    _mirror(world, standby, "--groups")
    world.ledger.repeatable = _deliver(world, 5)
    _mirror(world, standby)
    _promote(world, standby, "--force")
    world.write(5)


def lagging(world: World) -> None:
    """A failover to a standby that lacks the last records that were read."""
    world.open()
    standby = world.new_site()
    _deliver(world, 10)
    assert _mirror(world, standby, "--groups") == 0
    world.ledger.withdrawn = _deliver(world, 5)
    world.cause = LOST
    _promote(world, standby, "--force")
    world.write(10)


def upstream(world: World) -> None:
    """The capture that writes the readers' topics loses its publication, and stops."""
    world.is_captured = True
    world.open()
    (capture,) = (reader for reader in world.readers if isinstance(reader, Capture))
    followers = [reader for reader in world.readers if reader is not capture]
    # The second snapshot has these rows again, and a history shows both.
    world.ledger.repeatable = world.write(10)
    capture.catch_up()
    world.each(lambda reader: reader.catch_up(), followers)
    publications = world.database.run("select pubname from pg_publication")
    world.database.run(*(f'drop publication "{name}"' for (name,) in publications))
    world.write(5)
    capture.catch_up()
    examine(world, check_reported, followers)
    examine(world, follow_advice, [capture])


def no_right(world: World) -> None:
    """The running readers lose all rights on their topics, and get them back."""

    lock = threading.Lock()
    jobs_at = cache(lambda site, _second: site.admin.list_jobs())  # All readers share a listing.

    def complains(reader: Reader) -> bool:
        if not reader.is_job:
            return bool(re.search("(?i)authoriz|may not", reader.running[0].output))
        time.sleep(0.5)
        with lock:
            jobs = jobs_at(reader.site, int(time.monotonic()))
        # A job that is still starting has not noticed anything yet.
        own = [job for job in jobs if reader.name in job.name and job.state != "starting"]
        return any(is_unhealthy(job) or job.problems for job in own)

    authorizer = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
    world.open({"authorizer.class.name": authorizer, "allow.everyone.if.no.acl.found": True})
    world.ledger.repeatable = _follow(world)  # Without the right, a consumer can't commit.
    world.site.run("acls deny '*' all --topic 'shop.public.*'")
    # A broker checks the right of an idle consumer only when records arrive.
    groups = [reader for reader in world.readers if isinstance(reader, Group)]
    world.each(Reader.stop, groups)
    world.each(Group.start, groups)
    world.each(lambda reader: eventually(lambda: complains(reader), "a complaint"))
    examine(world, check_named, [reader for reader in world.readers if reader.is_job])
    world.site.run("acls remove --topic 'shop.public.*' --yes")
    world.each(Reader.stop)
    world.write(5)


def _deliver(world: World, count: int, *, as_job: bool = False) -> set[int]:
    """Write records, and let each reader run until it has them. Return their ids."""
    ids = world.write(count)
    world.each(lambda reader: reader.catch_up() if as_job else reader.run_once())
    world.ledger.read = set(world.ledger.written)
    return ids


def _follow(world: World) -> set[int]:
    """Leave all readers running. Return the ids that they have read since they started."""
    _deliver(world, 10)
    ids = world.write(5)
    world.each(lambda reader: reader.start())
    world.each(wait_for_answer)
    return ids


def _trickle(world: World) -> set[int]:
    return {each for _ in range(4) for each in world.write(2)}


def _mirror(world: World, standby: Site, *options: str) -> int:
    clusters = "--from", world.site.servers, "--to", standby.servers, f"--timeout={WAIT_S}"
    return outcome_of("mirror", *clusters, "*", "_capture.*", "--until-end", *options)[0]


def _promote(world: World, standby: Site, *options: str) -> None:
    run_here("mirror", "promote", "--to", standby.servers, "--yes", f"--timeout={WAIT_S}", *options)
    world.site.cluster.close()
    world.site = standby
