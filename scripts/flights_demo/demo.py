"""Stream 336,776 flights through three nodes, kill two of them on the way, and check every event.

The cluster has three real node processes, and is durable like that of `raftlog up`. An idempotent
producer writes with acks=all. The demo kills (kill -9) the node that leads most partitions and,
later, the active controller, and restarts both. Meanwhile, `raftlog sql --into` keeps the delays
per airport and hour in a second topic. Then a group of two members reads everything, and a query in
SQL ends the demo. The exit status is 0 only if every event was acknowledged and none was lost,
duplicated, altered or out of order for its key, and if all results equal those from the file.
"""

from __future__ import annotations

import argparse
import json
import logging
import math
import shlex
import statistics
import sys
import threading
import time
import zlib
from array import array
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from clusters.local_cluster import LocalCluster, flushing, wait_until
from confluent_kafka import Consumer, KafkaException, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from raftlog_cli.main import run
from raftlog_cli.terminal.output import print_table

from flights_demo import delays, flights, live
from raftlog.base.system.processes import Process
from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.sql.engine import query

# The demo kills nodes on purpose: do not log each lost connection.
QUIET: Final = logging.getLogger("librdkafka")
QUIET.addHandler(logging.NullHandler())
QUIET.propagate = False
TOPIC: Final = "flights"
QUERY: Final = (
    "select origin, count(*) flights, sum(distance) miles, round(avg(dep_delay), "
    f"1) delay from {TOPIC} group by 1 order by 1"
)
PARTITIONS: Final = 6
GROUP: Final = "flight-readers"
MEMBERS: Final = 2
STREAM_S: Final = 40.0  # Long enough for both kills, both restarts and the followers to catch up.
STREAM_S_MIN: Final = 15.0
PACE_EVERY: Final = 50  # Check the time after this many events.
RECOVERY_TIMEOUT_S: Final = 60.0
FLUSH_TIMEOUT_S: Final = 120.0
READ_SILENCE_S_MAX: Final = 60.0
# A partition counts for the pause in writes if it got an event this soon after the kill.
STEADY_S: Final = 0.25
SLICE_S: Final = 0.05  # The picture of a kill has one character for each slice of time.
SLICES_BEFORE = 10
SLICES_AFTER = 50
HEIGHTS: Final = " ▁▂▃▄▅▆▇█"
# Shares of the stream.
KILL_LEADER_AT = 0.20
RESTART_LEADER_AT = 0.35
KILL_CONTROLLER_AT = 0.55
RESTART_CONTROLLER_AT = 0.70


@dataclass(slots=True)
class Kill:
    """One killed node.

    `next_write` has, for each partition that it led, when the next write was sent and acknowledged
    (monotonic seconds).
    """

    why: str
    node_id: int
    partitions: frozenset[int]
    killed_s: float
    sent_before: int
    next_write: dict[int, tuple[float, float]] = field(default_factory=dict)

    def gaps_ms(self) -> list[float]:
        """Return the time without an acknowledged write for each partition with steady writes."""
        writes = [
            (sent, acked)
            for sent, acked in self.next_write.values()
            if sent - self.killed_s < STEADY_S
        ]
        return [1000 * (acked - self.killed_s) for _, acked in writes]

    def picture(self, acknowledged: Counter[tuple[int, int]]) -> str:
        """Draw the acknowledged writes per slice on the partitions that the node led.

        Gaps are pauses; `|` is the moment of the kill.
        """
        killed = int(self.killed_s / SLICE_S)
        counts = [
            sum(acknowledged[number, partition] for partition in self.partitions)
            for number in range(killed - SLICES_BEFORE, killed + SLICES_AFTER)
        ]
        usual = max(statistics.median(counts[:SLICES_BEFORE]), 1)
        drawn = [
            HEIGHTS[min(math.ceil(count / usual * (len(HEIGHTS) // 2)), len(HEIGHTS) - 1)]
            for count in counts
        ]
        return "".join((*drawn[:SLICES_BEFORE], "|", *drawn[SLICES_BEFORE:]))


class Stream:
    """The producer: limits the rate and notes which events were acknowledged."""

    def __init__(self, servers: str, count: int, *, seconds: float) -> None:
        self.count = count
        self.rate = count / seconds
        self.sent = 0
        self.failed: list[str] = []
        self.acknowledged = bytearray(count)
        self.checksums = array("L", bytes(count * array("L").itemsize))
        self.kills: list[Kill] = []
        # Acknowledged events by slice of time and partition.
        self.writes: Counter[tuple[int, int]] = Counter()
        # Pause at this event until the other thread has killed a node.
        self.hold_at: int | None = None
        self.started_s = 0.0
        self.finished_s = 0.0
        settings = {
            "bootstrap.servers": servers,
            "enable.idempotence": True,
            "acks": "all",
            "linger.ms": 5,
            "compression.type": "lz4",
        }
        self._producer = Producer(settings, logger=QUIET)

    def run(self) -> None:
        """Send all events and wait until each is acknowledged or has failed."""
        self.started_s = time.monotonic()
        for event in flights.events(self.count):
            if event.number % PACE_EVERY == 0:
                self._pace()
            self.checksums[event.number] = zlib.crc32(event.value)
            while True:
                try:
                    self._producer.produce(
                        TOPIC,
                        event.value,
                        event.key,
                        timestamp=event.hour_ms,
                        on_delivery=self._delivered(event.number),
                    )
                    break
                except BufferError:
                    self._producer.poll(0.05)
            self.sent += 1
        left = self._producer.flush(FLUSH_TIMEOUT_S)
        self.finished_s = time.monotonic()
        if left:
            self.failed.append(
                f"{left} events were not acknowledged within {FLUSH_TIMEOUT_S:.0f} s"
            )

    def _pace(self) -> None:
        self._producer.poll(0)
        deadline_s = time.monotonic() + RECOVERY_TIMEOUT_S
        while (
            self.hold_at is not None and self.sent >= self.hold_at and time.monotonic() < deadline_s
        ):
            self._producer.poll(0.02)
        while (left_s := self.started_s + self.sent / self.rate - time.monotonic()) > 0:
            self._producer.poll(min(left_s, 0.05))

    def _delivered(self, number: int) -> Callable[[Any, Message], None]:
        def note(error: Any, message: Message) -> None:
            if error is not None:
                self.failed.append(error.str())
                return
            self.acknowledged[number] = 1
            self.writes[int(time.monotonic() / SLICE_S), message.partition()] += 1
            if self.kills and message.partition() in self.kills[-1].partitions:
                self._note_first(self.kills[-1], message)

        return note

    def _note_first(self, kill: Kill, message: Message) -> None:
        """Note the first acknowledged write that was sent after the kill.

        The killed leader can't have acknowledged it.
        """
        if message.partition() in kill.next_write:
            return
        acked_s = time.monotonic()
        sent_s = acked_s - message.latency()
        if sent_s > kill.killed_s:
            kill.next_write[message.partition()] = (sent_s, acked_s)


def direct(cluster: LocalCluster, stream: Stream, problems: list[str]) -> None:
    """Kill and restart two nodes at fixed points of the stream.

    Each kill waits until all replicas are in sync.
    """
    try:
        for why, kill_at, restart_at in (
            ("leads most partitions", KILL_LEADER_AT, RESTART_LEADER_AT),
            ("active controller", KILL_CONTROLLER_AT, RESTART_CONTROLLER_AT),
        ):
            stream.hold_at = int(stream.count * (kill_at + 0.1))
            reach(stream, kill_at)
            wait_until(
                lambda: cluster.under_replicated(TOPIC) == 0,
                what="all replicas to be in sync",
                timeout_s=RECOVERY_TIMEOUT_S,
            )
            leaders = cluster.leaders(TOPIC)
            controller = cluster.controller()
            victim = (
                controller
                if why == "active controller"
                else leads_most(leaders, other_than=controller)
            )
            led = frozenset(partition for partition, leader in leaders.items() if leader == victim)
            also = (
                ", active controller" if victim == controller and why != "active controller" else ""
            )
            kill = Kill(why + also, victim, led, time.monotonic(), stream.sent)
            stream.kills.append(kill)
            cluster.kill(victim)
            say(
                f"kill -9 node {victim} ({kill.why}; leader of {len(led)} of {len(leaders)} "
                f"partitions) after {kill.sent_before:,} events"
            )
            stream.hold_at = None
            reach(stream, restart_at)
            cluster.start(victim)
            say(f"node {victim} restarted after {stream.sent:,} events")
        stream.hold_at = None
    except ClientError as error:
        problems.append(str(error))
        stream.hold_at = None


def leads_most(leaders: dict[int, int], *, other_than: int) -> int:
    """Return the node that leads most partitions.

    Of several, prefer one that is not `other_than`, so that the two kills differ.
    """
    counts = Counter(leaders.values())
    return max(counts, key=lambda node_id: (counts[node_id], node_id != other_than))


def reach(stream: Stream, part: float) -> None:
    """Wait until this share of the stream was sent. Raises ClientError if the stream ends first."""
    while stream.sent < stream.count * part:
        if stream.finished_s:
            raise ClientError("the stream ended early")
        time.sleep(0.005)


class Member(threading.Thread):
    """A member of the consumer group.

    It notes partition, offset, event number and checksum of each record.

    It starts reading when every member has partitions. Otherwise one fast member would read
    everything before the other has joined.
    """

    def __init__(self, name: str, servers: str, group: ReadingGroup) -> None:
        super().__init__(name=name, daemon=True)
        self.read: list[tuple[int, int, int, int]] = []
        self.assigned: set[int] = set()
        self.problem: str | None = None
        self._group = group
        settings = {
            "bootstrap.servers": servers,
            "group.id": GROUP,
            "client.id": name,
            "auto.offset.reset": "earliest",
        }
        self._consumer = Consumer(settings, logger=QUIET)

    def run(self) -> None:
        self._consumer.subscribe(
            [TOPIC], on_assign=self._on_assign, on_revoke=self._on_revoke, on_lost=self._on_revoke
        )
        heard_s = time.monotonic()
        before = 0
        paused = True
        try:
            while not self._group.done:
                if paused and self._group.complete:
                    self._consumer.resume(self._consumer.assignment())
                    paused = False
                for message in self._consumer.consume(2000, 0.1):
                    if message.error() is not None:
                        raise KafkaException(message.error())
                    value = message.value()
                    self.read.append(
                        (
                            message.partition(),
                            message.offset(),
                            json.loads(value)["event"],
                            zlib.crc32(value),
                        )
                    )
                if len(self.read) > before or self._group.has_read_all(self):
                    heard_s = time.monotonic()
                    before = len(self.read)
                elif time.monotonic() - heard_s > READ_SILENCE_S_MAX:
                    raise ClientError(
                        f"{self.name} received no records for {READ_SILENCE_S_MAX:.0f} s"
                    )
        except (KafkaException, ClientError) as error:
            self.problem = str(error)
        finally:
            self._consumer.close()

    def _on_assign(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        self.assigned = {partition.partition for partition in partitions}
        consumer.assign(partitions)
        if not self._group.complete:
            consumer.pause(partitions)

    def _on_revoke(self, _consumer: Consumer, _partitions: list[TopicPartition]) -> None:
        self.assigned = set()


class ReadingGroup:
    """The members of the consumer group."""

    def __init__(self, servers: str, *, members: int) -> None:
        probe = Consumer({"bootstrap.servers": servers, "group.id": "unused"}, logger=QUIET)
        offsets = [
            probe.get_watermark_offsets(TopicPartition(TOPIC, number), timeout=30)
            for number in range(PARTITIONS)
        ]
        probe.close()
        self.ends = [end for _, end in offsets]
        self.members = [Member(f"member-{i + 1}", servers, self) for i in range(members)]
        self._complete = False

    @property
    def complete(self) -> bool:
        """True once every member has had partitions at the same time."""
        self._complete = self._complete or all(member.assigned for member in self.members)
        return self._complete

    @property
    def done(self) -> bool:
        return sum(len(member.read) for member in self.members) >= sum(self.ends) or any(
            member.problem for member in self.members
        )

    def has_read_all(self, member: Member) -> bool:
        """True if the member has read all its partitions and only waits for the others."""
        return self.complete and len(member.read) >= sum(
            self.ends[number] for number in member.assigned
        )

    def read_all(self) -> list[Member]:
        """Read the whole topic. Return the members with their records."""
        for member in self.members:
            member.start()
        for member in self.members:
            member.join()
        return self.members


@dataclass(slots=True)
class Account:
    """What happened to the events."""

    sent: int
    acknowledged: int
    read: int
    lost: int = 0
    duplicated: int = 0
    altered: int = 0
    out_of_order: int = 0

    @property
    def clean(self) -> bool:
        return self.acknowledged == self.sent and not (
            self.lost or self.duplicated or self.altered or self.out_of_order
        )


def judge(stream: Stream, members: list[Member]) -> Account:
    """Compare the acknowledged events with those that were read."""
    read = sorted(record for member in members for record in member.read)
    account = Account(stream.sent, sum(stream.acknowledged), len(read))
    times = Counter(event for _, _, event, _ in read)
    account.lost = sum(
        1 for event in range(stream.count) if stream.acknowledged[event] and event not in times
    )
    account.duplicated = sum(count - 1 for count in times.values())
    account.altered = sum(stream.checksums[event] != checksum for _, _, event, checksum in read)
    keys = [event.key for event in flights.events(stream.count)]
    last: dict[bytes, int] = defaultdict(lambda: -1)
    for _, _, event, _ in read:  # Sorted by partition and offset. Each key has one partition.
        key = keys[event]
        account.out_of_order += event < last[key]
        last[key] = max(last[key], event)
    return account


def show(account: Account, stream: Stream, members: list[Member]) -> None:
    print()
    columns = [
        "sent",
        "acknowledged",
        "read",
        "lost",
        "duplicated",
        "altered",
        "out of order per key",
    ]
    row = [
        account.sent,
        account.acknowledged,
        account.read,
        account.lost,
        account.duplicated,
        account.altered,
        account.out_of_order,
    ]
    print_table(columns, [[f"{value:,}" for value in row]], title="What happened to every event")
    print()
    rows = []
    for kill in stream.kills:
        gaps = kill.gaps_ms()
        shown = [f"{statistics.median(gaps):,.0f}", f"{max(gaps):,.0f}"] if gaps else ["-", "-"]
        rows.append([kill.node_id, kill.why, len(kill.partitions), f"{kill.sent_before:,}", *shown])
    columns = ["node", "role", "partitions led", "events before", "median ms", "longest ms"]
    print_table(
        columns,
        rows,
        title="Time without an acknowledged write on the partitions of the killed node",
    )
    print(
        f"\nAcknowledged writes on these partitions, {SLICE_S * 1000:.0f} ms a character; "
        "the node was killed at the line"
    )
    for kill in stream.kills:
        print(f"node {kill.node_id}  {kill.picture(stream.writes)}")
    print()
    shares = ", ".join(f"{member.name} read {len(member.read):,}" for member in members)
    seconds = stream.finished_s - stream.started_s
    print(f"streamed in {seconds:.1f} s ({account.sent / seconds:,.0f} events/s, paced); {shares}")


def show_delays(servers: str, count: int, running: Process) -> str | None:
    """Let the continuous query catch up, and print its worst hours. Return what is wrong."""
    expected = delays.from_file(count)
    found = delays.wait_for_rows(servers, running, flight_count=count)
    print()
    say(f'the worst hours: raftlog sql "{delays.WORST}" --latest {delays.TARGET}')
    print()
    status = run(["sql", delays.WORST, "--latest", delays.TARGET, "--bootstrap-server", servers])
    wrong = {key for key, _ in found.items() ^ expected.items()}
    if wrong:
        return f"{len(wrong):,} rows of {delays.TARGET} differ from those computed from the file"
    print(f"\nAll {len(found):,} rows of {delays.TARGET} equal those computed from the file")
    return f"the query of {delays.TARGET} has failed" if status else None


def show_query(servers: str, count: int) -> bool:
    """Run `raftlog sql` and let it print.

    True if the sums in SQL are those of the original file.
    """
    print()
    say(f'querying: raftlog sql "{QUERY}"')
    print()
    status = run(["sql", QUERY, "--bootstrap-server", servers])
    with (
        TableClient(servers) as client,
        query(
            client, f"select count(*), sum(distance), sum(dep_delay) from {TOPIC}", warn=say
        ) as rows,
    ):
        found = [column[0].as_py() for column in rows.read_all().columns]
    return status == 0 and found == [count, *flights.sums(("distance", "dep_delay"), count)]


def say(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)


def demo(cluster: LocalCluster, count: int) -> bool:
    """Run the whole demo. True if nothing was lost. Raises ClientError, KafkaException."""
    began_s = time.monotonic()
    cluster.start()
    cluster.wait_ready()
    say(f"three nodes ready in {time.monotonic() - began_s:.1f} s: {cluster.bootstrap_servers}")
    # The timestamps are those of 2013, so the usual retention would delete the flights at once.
    configs = {"min.insync.replicas": "2", "retention.ms": "-1"}
    topic = NewTopic(TOPIC, num_partitions=PARTITIONS, replication_factor=3, config=configs)
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap_servers}, logger=QUIET)
    admin.create_topics([topic])[TOPIC].result()
    say(f"keeps running: {shlex.join(['raftlog', *delays.COMMAND])}")
    running = delays.start(cluster.bootstrap_servers, cluster.directory / "delays.log")
    stream = Stream(
        cluster.bootstrap_servers,
        count,
        seconds=max(STREAM_S_MIN, STREAM_S * count / flights.FLIGHTS),
    )
    say(
        f"streaming {count:,} flights, keyed by carrier, into {TOPIC}: {PARTITIONS} partitions, "
        "3 replicas, min.insync.replicas 2, acks=all"
    )
    problems: list[str] = []
    director = threading.Thread(target=direct, args=(cluster, stream, problems), daemon=True)
    director.start()
    stream.run()
    director.join()
    wait_until(
        lambda: cluster.under_replicated(TOPIC) == 0,
        what="all replicas to be in sync again",
        timeout_s=RECOVERY_TIMEOUT_S,
    )
    say(f"all sent, all replicas in sync; reading with group {GROUP} of {MEMBERS} members")
    members = ReadingGroup(cluster.bootstrap_servers, members=MEMBERS).read_all()
    account = judge(stream, members)
    show(account, stream, members)
    problems += (
        [f"{len(stream.failed)} deliveries failed, the first: {stream.failed[0]}"]
        if stream.failed
        else []
    )
    problems += [f"{member.name}: {member.problem}" for member in members if member.problem]
    problems += [f"{member.name} read nothing" for member in members if not member.read]
    if problem := show_delays(cluster.bootstrap_servers, count, running):
        problems.append(problem)
    if not show_query(cluster.bootstrap_servers, count):
        problems.append("the sums of the query differ from those of the file")
    print()
    for problem in problems:
        print(f"demo: {problem}", file=sys.stderr)
    clean = account.clean and not problems and len(stream.kills) == 2
    say(f"{'done' if clean else 'FAILED'} in {time.monotonic() - began_s:.0f} s")
    return clean


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/demo",
        description=__doc__.partition("\n")[0],
        epilog=__doc__.partition("\n\n")[2],
    )
    parser.add_argument(
        "--flights",
        type=int,
        default=flights.FLIGHTS,
        metavar="N",
        help="stream only the first N flights",
    )
    parser.add_argument(
        "--dir", type=Path, help="keep the nodes' data and logs in this empty directory"
    )
    parser.add_argument(
        "--keep-running",
        action="store_true",
        help="leave the pipeline running until Ctrl-C, and print the address of its console",
    )
    options = parser.parse_args()
    count = max(1000, min(options.flights, flights.FLIGHTS))
    try:
        with flushing(LocalCluster)(3, directory=options.dir) as cluster:
            if not demo(cluster, count):
                raise ClientError("the demo failed")
            if options.keep_running:
                live.keep_running(cluster, topic=TOPIC, group=GROUP, logger=QUIET)
    except (ClientError, KafkaException) as error:
        print(f"demo: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
