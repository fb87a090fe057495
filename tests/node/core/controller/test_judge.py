"""Which brokers the judge finds faulty, and how their partitions change."""

from __future__ import annotations

import itertools

import pytest

from raftlog.base.slices import at_once
from raftlog.node.core.controller.demotion import decide_demotions
from raftlog.node.core.controller.elections import decide_return_leadership
from raftlog.node.core.controller.judge import Judge, Liveness
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import FAULTS_LEVEL, PROBES_FEATURE, bootstrap_records
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.progress import TICK_MS, Report, ReportedLink, Route
from raftlog.node.core.replication.disks import DiskProgress
from raftlog.node.core.replication.waits import WaitTimes
from tests.node.core.controller.images import SETTINGS, applied, directory

ROTATED = [(1, 2, 3), (2, 3, 1), (3, 1, 2)]
UNCHANGED = "1:123 2:123 3:123"
WITHOUT_1 = "2:23 2:23 3:23"
QUICK_MS = 2
HUNG_MS = 10**9


class Disk:
    """A disk that flushes all the time, unless it is idle. A new `flush_ms` applies at once."""

    def __init__(self, node_id, index):
        self.id = directory(node_id, index)
        self.progress = DiskProgress(lag_ms_max=30_000)
        self.flush_ms = QUICK_MS
        self.delays_writes = True
        self.is_full = False
        self.send_ms = 0  # For each write that a leader reads and sends. Probes do not show it.
        self._waited_ms = 0

    def tick(self):
        self._waited_ms += TICK_MS
        if self._waited_ms >= self.flush_ms:
            self.progress.note_flush(max(self.flush_ms, self._waited_ms - TICK_MS))
            self._waited_ms = 0
        self.progress.advance(waited_ms=self._waited_ms)
        if self.delays_writes and self.progress.was_slow_in_last_tick:
            self.progress.note_delayed_write()

    def facts(self):
        return self.progress.facts(self.id, is_full=self.is_full, has_room=not self.is_full)


class Cluster:
    """Brokers that report in each tick, and a controller that commits each verdict."""

    def __init__(self, assignments=ROTATED, *, minimum=2, brokers=3, disks=1, old=(), features=()):
        self._features = features  # They can declare a shared disk: only leaders flush.
        self.disks = {n: [Disk(n, index) for index in range(disks)] for n in range(1, brokers + 1)}
        self.live = dict.fromkeys(self.disks, Liveness(60_000, 2000, 2000))
        self.links = {}
        self.delay_ms = dict.fromkeys(self.disks, 0)  # Delays all traffic of a broker.
        self.unsend_ms = dict.fromkeys(self.disks, 0)  # How long requests wait in its sockets.
        self.overloaded = set()
        self.load_bytes = 0  # Of each partition, in each tick.
        self._waits = {node_id: WaitTimes() for node_id in self.disks}
        self._probes = {node_id: WaitTimes() for node_id in self.disks}
        self.stuck_at = {}  # The offsets of the brokers whose metadata stands still.
        self.now_ms = 0
        self.elect()
        topic_id = directory(99)
        records = [
            *bootstrap_records(),
            *(self._registration(node_id, is_old=node_id in old) for node_id in self.disks),
            r.TopicRecord(name="t", topic_id=topic_id),
            r.ConfigRecord(
                resource_type=r.RESOURCE_TOPIC,
                resource_name="t",
                name="min.insync.replicas",
                value=str(minimum),
            ),
        ]
        for number, replicas in enumerate(assignments):
            records.append(
                r.PartitionRecord(
                    partition_id=number,
                    topic_id=topic_id,
                    replicas=replicas,
                    isr=replicas,
                    removing_replicas=(),
                    adding_replicas=(),
                    leader=replicas[0],
                    leader_epoch=0,
                    partition_epoch=0,
                    directories=tuple(directory(each, number % disks) for each in replicas),
                )
            )
        self.image = applied(MetadataImage(), records)
        self.run(12)

    def _registration(self, node_id, *, is_old):
        level = 1 if is_old else FAULTS_LEVEL
        return r.RegisterBrokerRecord(
            broker_id=node_id,
            incarnation_id=directory(node_id, 9),
            broker_epoch=node_id,
            end_points=(),
            features=tuple(
                r.RecordFeature(name=name, min_supported_version=0, max_supported_version=level)
                for name in (PROBES_FEATURE, *self._features)
            ),
            rack=None,
            fenced=False,
            log_dirs=tuple(disk.id for disk in self.disks[node_id]),
        )

    def elect(self, *, demotes_slow=True):
        self.judge = Judge(lag_ms_max=30_000, demotes_slow=demotes_slow)

    def set(self, *node_ids, **values):
        for node_id in node_ids:
            vars(self.disks[node_id][0]).update(values)

    def run(self, seconds):
        for _ in range(round(1000 * seconds / TICK_MS)):
            self.now_ms += TICK_MS
            self._write()
            for node_id in self.disks:
                self._report(node_id)
            self.verdict = self.judge.judge(self.image, self.live, now_ms=self.now_ms)
            self.commit(decide_demotions(self.image, self.verdict, settings=SETTINGS))
        return self.partitions

    def commit(self, deciding):
        self.image = applied(self.image, at_once(deciding).records)

    def _write(self):
        """Write to each partition, and probe each link."""
        disks = {disk.id: disk for own in self.disks.values() for disk in own}
        for number, partition in self.image.topics["t"].partitions.items():
            leader = partition.leader
            own = disks[partition.directory_of(leader)]
            for node_id in partition.replicas if len(partition.replicas) > 1 else ():
                disk = disks[partition.directory_of(node_id)]
                flushes = disk.delays_writes and (node_id == leader or not self._features)
                wait_ms = disk.flush_ms if flushes else 0
                if node_id != leader:
                    wait_ms += own.send_ms + self.delay_ms[leader] + self.delay_ms[node_id]
                # A slow disk ends its waits only with each flush, and a hung one never.
                if self.now_ms % max(wait_ms, 1) < TICK_MS and (wait_ms or node_id != leader):
                    route = Route(node_id, own.id, disk.id, node_id in partition.isr)
                    self._waits[leader].note(
                        route, wait_ms=wait_ms, now_ms=self.now_ms, load_bytes=self._load_of(number)
                    )
        for source, target in itertools.permutations(self.disks, 2):
            wait_ms = 1 + self.delay_ms[source] + self.delay_ms[target] + self.unsend_ms[target]
            self._probes[source].note(Route(target), wait_ms=wait_ms, now_ms=self.now_ms)

    def _load_of(self, _number):
        return self.load_bytes

    def _report(self, node_id):
        for disk in self.disks[node_id]:
            disk.tick()
        is_new = self.image.brokers[node_id].reports_faults
        facts = [disk.facts() for disk in self.disks[node_id] if is_new]
        report = Report(
            self.now_ms,
            self.links.get(node_id, ()),
            facts,
            self._waits[node_id].facts(now_ms=self.now_ms),
            self._probes[node_id].facts(now_ms=self.now_ms),
            is_overloaded=node_id in self.overloaded,
        )
        self.judge.note_report(node_id, report)
        self.judge.note_metadata(
            node_id,
            offset=self.stuck_at.get(node_id, self.image.offset),
            committed_offset=self.image.offset,
            now_ms=self.now_ms,
        )

    @property
    def partitions(self):
        """Each partition as `leader:ISR`."""
        partitions = self.image.topics["t"].partitions.values()
        return " ".join(f"{p.leader}:{''.join(map(str, sorted(p.isr)))}" for p in partitions)

    @property
    def faults(self):
        brokers = self.image.brokers.values()
        return {each.node_id: fault.kind for each in brokers for fault in each.faults}


@pytest.mark.parametrize(
    ("fault", "patient_s", "acts_s", "kind"),
    [
        ({"flush_ms": HUNG_MS}, 3.5, 4, "hung-disk"),
        ({"flush_ms": HUNG_MS, "delays_writes": False}, 29, 30, "hung-disk"),
        ({"flush_ms": 300}, 4.5, 6, "slow-disk"),
        ({"flush_ms": 2000}, 5, 9, "slow-disk"),
        ({"flush_ms": 3000}, 5, 10, "slow-disk"),
        ({"is_full": True}, 1, 2, "full-disk"),
    ],
)
def test_one_bad_disk_costs_its_broker_the_leaderships_and_the_isrs(fault, patient_s, acts_s, kind):
    cluster = Cluster()
    cluster.set(1, **fault)
    assert cluster.run(patient_s) == UNCHANGED
    assert cluster.run(acts_s - patient_s) == WITHOUT_1
    assert cluster.faults == {1: kind}

    cluster.elect()
    offset = cluster.image.offset
    cluster.run(60)
    assert cluster.image.offset == offset

    cluster.set(1, flush_ms=QUICK_MS, is_full=False)
    cluster.run(13)
    assert not cluster.faults


@pytest.mark.parametrize("fault", [{"flush_ms": HUNG_MS}, {"flush_ms": 300}, {"is_full": True}])
@pytest.mark.parametrize("duration_s", [4, 6, 60])
def test_nothing_moves_if_all_disks_suffer_alike_and_recover_one_by_one(fault, duration_s):
    cluster = Cluster()
    offset = cluster.image.offset
    cluster.set(1, 2, 3, **fault)
    cluster.run(duration_s)
    for node_id in (3, 2, 1):
        cluster.set(node_id, flush_ms=QUICK_MS, is_full=False)
        cluster.run(0.5)
    cluster.run(15)
    assert cluster.image.offset == offset


@pytest.mark.parametrize(
    ("own", "others"),
    [
        pytest.param({"flush_ms": 30}, {}, id="a laptop's disk"),
        pytest.param({"flush_ms": 2000, "delays_writes": False}, {}, id="no write waits"),
        pytest.param({"flush_ms": 240}, {"flush_ms": 80}, id="only three times as slow"),
    ],
)
def test_a_disk_that_is_slower_but_harmless_stays(own, others):
    cluster = Cluster()
    cluster.set(1, **own)
    cluster.set(2, 3, **others)
    assert cluster.run(60) == UNCHANGED


@pytest.mark.parametrize("flush_ms", [150, HUNG_MS])
def test_equal_machines_with_one_bad_disk_each_stay(flush_ms):
    cluster = Cluster(disks=2, minimum=1)
    offset = cluster.image.offset
    cluster.set(1, 2, 3, flush_ms=flush_ms)
    cluster.run(60)
    assert cluster.image.offset == offset


def test_a_peer_counts_only_once_all_its_disks_are_measured():
    cluster = Cluster(disks=2)
    cluster.set(1, flush_ms=HUNG_MS)
    cluster.set(2, 3, tick=lambda: None, progress=DiskProgress(lag_ms_max=30_000))
    assert cluster.run(20) == UNCHANGED
    assert cluster.judge.wants_reports(cluster.image.brokers[2])


def test_disks_that_are_known_to_be_equally_slow_are_not_probed():
    cluster = Cluster()
    cluster.set(1, 2, 3, flush_ms=150)
    cluster.run(20)
    assert not any(map(cluster.judge.wants_reports, cluster.image.brokers.values()))


def test_the_replicas_of_a_busy_partition_are_not_slow_beside_idle_brokers():
    cluster = Cluster(brokers=6)
    cluster.set(1, 2, 3, flush_ms=150)
    assert cluster.run(60) == UNCHANGED


def test_the_leader_that_flushes_for_a_shared_disk_is_not_slow():
    cluster = Cluster(features=("raftlog.machine.laptop", "raftlog.disk.ssd"))
    cluster.set(1, flush_ms=150)
    assert cluster.run(60) == UNCHANGED


@pytest.mark.parametrize("assignments", [ROTATED, [(1, 2, 3)], [(2, 1, 3)], [(2, 1)], [(1, 2)]])
@pytest.mark.parametrize("cause", ["delay_ms", "flush_ms"])
def test_a_slow_broker_is_found_whatever_it_leads_and_returns_after_the_repair(assignments, cause):
    cluster = Cluster(assignments)
    if cause == "delay_ms":
        cluster.delay_ms[1] = 300
    else:
        cluster.set(1, flush_ms=300)
    cluster.run(7)
    assert cluster.faults == {1: "slow-node" if cause == "delay_ms" else "slow-disk"}
    offset = cluster.image.offset
    cluster.run(40)
    assert cluster.image.offset == offset

    cluster.delay_ms[1] = 0
    cluster.set(1, flush_ms=QUICK_MS)
    cluster.run(10)
    assert not cluster.faults


def test_without_the_demotion_of_slow_brokers_a_distant_one_stays_until_its_disk_hangs():
    cluster = Cluster()
    cluster.elect(demotes_slow=False)
    cluster.delay_ms[1] = 300
    assert cluster.run(20) == UNCHANGED
    cluster.set(1, flush_ms=HUNG_MS)
    assert cluster.run(5) == WITHOUT_1


def test_switching_off_the_demotion_of_slow_brokers_ends_their_faults():
    cluster = Cluster()
    cluster.delay_ms[1] = 300
    assert cluster.run(7) == WITHOUT_1
    cluster.elect(demotes_slow=False)
    cluster.run(1)
    assert not cluster.faults


def test_a_leader_that_reads_its_requests_late_is_found_by_probes():
    cluster = Cluster([(1, 2, 3)])
    cluster.unsend_ms[1] = 250
    assert cluster.run(7) == "2:23"
    assert cluster.faults == {1: "slow-node"}


def test_a_slow_broker_for_which_no_write_waits_stays():
    cluster = Cluster([(1,), (2, 3)])
    cluster.delay_ms[1] = 300
    cluster.run(20)
    assert not cluster.faults


def test_a_broker_that_is_slow_only_as_a_leader_has_a_growing_probation():
    cluster = Cluster([(1, 2, 3)])
    cluster.load_bytes = 20_000
    cluster.set(1, send_ms=300)
    for probation_s in (30, 60, 120):
        assert cluster.run(7) == "2:23"
        cluster.run(probation_s - 3)
        assert cluster.faults == {1: "slow-node"}
        cluster.run(3)
        assert not cluster.faults
        topic_id = cluster.image.topics["t"].topic_id
        back = r.PartitionChangeRecord(partition_id=0, topic_id=topic_id, isr=(1, 2, 3), leader=1)
        cluster.image = applied(cluster.image, [back])


def test_slow_reads_in_one_directory_cost_only_its_own_partitions():
    cluster = Cluster([(1, 2, 3), (1, 2, 3)], disks=2)
    cluster.set(1, send_ms=300)
    assert cluster.run(7) == "2:23 1:123"


@pytest.mark.parametrize(
    ("load_bytes", "partitions"), [(20_000, "2:23"), (700_000, "2:23"), (10_000_000, "1:123")]
)
def test_the_leader_of_the_only_busy_partition_is_slow_unless_its_load_is_heavy(
    load_bytes, partitions
):
    cluster = Cluster([(1, 2, 3)])
    cluster.load_bytes = load_bytes
    cluster.set(1, send_ms=300)
    assert cluster.run(7) == partitions
    assert cluster.run(13) == partitions


@pytest.mark.parametrize(("others_ms", "partitions"), [(QUICK_MS, "2:23"), (90, "1:123")])
def test_the_only_leader_whose_flushes_and_reads_are_slow_needs_followers_with_quick_disks(
    others_ms, partitions
):
    cluster = Cluster([(1, 2, 3)])
    cluster.set(2, 3, flush_ms=others_ms)
    cluster.set(1, flush_ms=200, send_ms=200)
    assert cluster.run(15) == partitions


def test_the_leader_of_the_only_busy_partition_is_slow_if_its_probes_are():
    cluster = Cluster([(1, 2, 3)])
    cluster.load_bytes = 500_000
    cluster.delay_ms[1] = 300
    assert cluster.run(7) == "2:23"


def test_light_writes_that_wait_behind_a_busy_partition_do_not_blame_its_leader():
    cluster = Cluster([(1, 2, 3)], disks=2)
    cluster.load_bytes = 10_000_000
    cluster.set(1, send_ms=300)
    light = Route(2, directory(1, 1), directory(2, 1))
    for _ in range(20):
        cluster._waits[1].note(light, wait_ms=350, now_ms=cluster.now_ms)
        assert cluster.run(1) == "1:123"


class BusyCluster(Cluster):
    """Only the first partition is busy. Brokers without a fault rejoin, and lead again."""

    def __init__(self, assignments=((1, 2, 3),), *, load_bytes=500_000):
        self.narrow = set()  # The busy partition fills the link of such a broker while it leads.
        self.leaders = [1]
        super().__init__(assignments)
        self.load_bytes = load_bytes

    def _load_of(self, number):
        return self.load_bytes if number == 0 else 100

    def _write(self):
        topic = self.image.topics["t"]
        leader = topic.partitions[0].leader
        if leader != self.leaders[-1]:
            self.leaders.append(leader)
        usual = self.delay_ms
        self.delay_ms = usual | {each: 300 for each in self.narrow & {leader}}
        super()._write()
        self.delay_ms = usual
        if self.now_ms % 5000 == 0:
            self.commit(decide_return_leadership(self.image))
            for number, partition in topic.partitions.items():
                isr = tuple({*partition.isr, *(self.disks.keys() - self.faults.keys())})
                joined = r.PartitionChangeRecord(
                    partition_id=number, topic_id=topic.topic_id, isr=isr
                )
                self.image = applied(self.image, [joined])


@pytest.mark.parametrize("assignments", [[(1, 2, 3)], ROTATED], ids=["alone", "with light ones"])
@pytest.mark.parametrize("load_bytes", [20_000, 500_000])
def test_a_move_that_has_not_helped_is_not_repeated(assignments, load_bytes):
    cluster = BusyCluster(assignments, load_bytes=load_bytes)
    cluster.narrow = {1, 2, 3}
    cluster.run(400)
    assert cluster.leaders == [1, 2, 1]
    assert not cluster.faults


@pytest.mark.parametrize("wait_ms", [6000, 27_000])
def test_a_move_has_not_helped_if_the_waits_are_too_long_to_count_as_slow(wait_ms):
    cluster = BusyCluster(load_bytes=20_000)
    cluster.set(1, send_ms=300)
    cluster.set(2, 3, send_ms=wait_ms)
    cluster.run(200)
    assert cluster.leaders == [1, 2, 1]


def test_a_load_that_seems_to_fall_while_the_links_stay_full_gets_no_second_trial():
    cluster = BusyCluster()
    cluster.narrow = {1, 2, 3}
    cluster.run(60)
    cluster.load_bytes //= 10
    cluster.run(30)
    assert cluster.leaders == [1, 2, 1]


def test_followers_that_share_a_full_link_unequally_stay():
    cluster = BusyCluster()
    cluster.narrow = {1, 2, 3}
    cluster.run(60)
    starved = Route(3, directory(1, 0), directory(3, 0))
    for _ in range(20):
        cluster._waits[1].note(starved, wait_ms=19_000, now_ms=cluster.now_ms)
        assert cluster.run(1) == "1:123"


def test_one_late_write_after_a_move_does_not_protect_the_slow_leader():
    cluster = BusyCluster(load_bytes=20_000)
    cluster.run(12)
    cluster.set(1, send_ms=300)
    assert cluster.run(7) == "2:23"
    cluster.load_bytes = 14_000
    cluster.run(8)
    quiet = Route(2, directory(3, 1), directory(2, 1))
    cluster._waits[3].note(quiet, wait_ms=150, now_ms=cluster.now_ms)
    cluster.set(1, send_ms=0)
    assert cluster.run(60) == "1:123"
    cluster.set(1, send_ms=300)
    cluster.run(7)
    assert cluster.leaders == [1, 2, 1, 2]


def test_equally_slow_reads_cost_only_one_move():
    cluster = BusyCluster()
    cluster.set(1, 2, 3, send_ms=300)
    cluster.run(400)
    assert cluster.leaders == [1, 2, 1]
    assert not cluster.faults


def test_a_move_that_has_helped_is_repeated():
    cluster = BusyCluster()
    cluster.narrow = {1}
    cluster.run(60)
    assert cluster.leaders == [1, 2, 1, 2]


def test_a_successor_that_becomes_slow_later_is_found():
    cluster = BusyCluster()
    cluster.narrow = {1}
    assert cluster.run(17) == "2:23"
    cluster.narrow = {2}
    assert cluster.run(10) == "2:23"
    assert cluster.faults == {1: "slow-node"}
    cluster.run(10)
    assert cluster.faults == {2: "slow-node"}


@pytest.mark.parametrize(
    ("slow", "load_bytes", "quick_s"),
    [
        pytest.param(3, 500_000, 11, id="a follower"),
        pytest.param(1, 500_000, 11, id="the links have become wide"),
        pytest.param(1, 20_000, 11, id="a much lighter load"),
        pytest.param(1, 300_000, 310, id="much later"),
    ],
)
def test_a_slow_broker_is_found_after_a_move_that_has_not_helped(slow, load_bytes, quick_s):
    cluster = BusyCluster()
    cluster.narrow = {1, 2, 3}
    cluster.run(60)
    cluster.narrow = set()
    cluster.load_bytes = load_bytes
    cluster.run(quick_s)
    cluster.delay_ms[slow] = 300
    cluster.run(7)
    assert cluster.faults == {slow: "slow-node"}


def test_a_slow_follower_of_a_busy_partition_is_found():
    cluster = Cluster([(2, 1, 3)])
    cluster.load_bytes = 10_000_000
    cluster.delay_ms[1] = 300
    assert cluster.run(7) == "2:23"


@pytest.mark.parametrize("slow", [(1, 2, 3), (2, 3)])
def test_the_only_leader_is_not_blamed_for_the_slow_disks_of_its_followers(slow):
    cluster = Cluster([(1, 2, 3)])
    cluster.set(*slow, flush_ms=300)
    assert cluster.run(20) == "1:123"


@pytest.mark.parametrize(("overloaded", "partitions"), [({1}, WITHOUT_1), ({1, 2}, UNCHANGED)])
def test_a_starved_broker_is_blamed_only_if_the_others_are_not_starved(overloaded, partitions):
    cluster = Cluster()
    cluster.delay_ms[1] = 300
    cluster.overloaded = overloaded
    assert cluster.run(20) == partitions


def test_a_broker_that_has_just_returned_does_not_prove_another_one_slow():
    """The slow writes are from a busy time before its return, and its own quick ones from after."""
    cluster = Cluster()
    returning = cluster.live.pop(3)
    cluster.delay_ms[1] = 300
    assert cluster.run(12) == UNCHANGED
    cluster.delay_ms[1] = 0
    cluster.live[3] = returning
    for _ in range(15):
        assert cluster.run(1) == UNCHANGED


def test_a_slow_broker_is_found_within_15_s_of_the_return_of_another():
    cluster = Cluster()
    returning = cluster.live.pop(3)
    cluster.run(1)
    cluster.live[3] = returning
    cluster.delay_ms[1] = 300
    assert cluster.run(12) == WITHOUT_1


def test_a_slow_node_is_stored_as_the_mild_fault_that_0_8_0_knows():
    cluster = Cluster()
    cluster.delay_ms[1] = 300
    cluster.run(7)
    records = list(cluster.image.snapshot_records(with_history=True))
    stored = [fault.kind for each in records for fault in getattr(each, "faults", None) or ()]
    assert stored == ["slow-disk"]
    assert applied(MetadataImage(), records).brokers[1].faults[0].kind == "slow-node"


def test_one_long_pause_is_not_slowness():
    waits = WaitTimes()
    for began_ms in range(0, 8000, 500):
        waits.note(Route(2), wait_ms=8000 - began_ms, now_ms=8000)
    assert not waits.is_any_slow(now_ms=8000)


def test_a_single_broker_has_no_fault():
    cluster = Cluster([(1,)], brokers=1)
    cluster.set(1, flush_ms=HUNG_MS, is_full=True)
    cluster.run(60)
    assert not cluster.faults


def test_missing_heartbeats_change_no_verdict_and_no_leader():
    cluster = Cluster([(2, 1, 3), (2, 1, 3)], disks=2)
    cluster.set(1, flush_ms=300)
    assert cluster.run(10) == "2:23 2:123"
    for silent in (2, 3):
        del cluster.live[silent]
        assert cluster.run(1) == "2:23 2:123"
        assert cluster.faults == {1: "slow-disk"}


def test_the_fault_of_a_directory_that_has_failed_spares_the_other_one():
    cluster = Cluster(disks=2)
    cluster.set(1, flush_ms=HUNG_MS)
    cluster.run(5)
    good = directory(1, 1)
    failure = r.BrokerRegistrationChangeRecord(broker_id=1, broker_epoch=1, log_dirs=(good,))
    assert applied(cluster.image, [failure]).brokers[1].fault_in(good) is None


def test_short_stalls_move_nothing():
    cluster = Cluster()
    for _ in range(5):
        cluster.set(1, flush_ms=HUNG_MS)
        cluster.run(3)
        cluster.set(1, flush_ms=QUICK_MS)
        assert cluster.run(12) == UNCHANGED


def test_a_raised_session_timeout_is_also_the_limit_of_a_hang():
    cluster = Cluster()
    cluster.live = dict.fromkeys(cluster.live, Liveness(60_000, 15_000, 15_000))
    cluster.set(1, flush_ms=HUNG_MS)
    assert cluster.run(14) == UNCHANGED
    assert cluster.run(2) == WITHOUT_1


def test_the_extra_time_of_an_overloaded_machine_does_not_apply_to_a_hang():
    cluster = Cluster()
    cluster.live[1] = Liveness(60_000, 9000, 2000)
    cluster.set(1, flush_ms=HUNG_MS)
    assert cluster.run(4) == WITHOUT_1


def test_a_bad_directory_costs_only_its_own_partitions():
    cluster = Cluster([(1, 2, 3), (1, 2, 3)], disks=2)
    cluster.set(1, flush_ms=HUNG_MS)
    assert cluster.run(5) == "2:23 1:123"


@pytest.mark.parametrize(
    ("assignment", "minimum", "flush_ms", "partition"),
    [
        pytest.param((1,), 1, HUNG_MS, "1:1", id="an unreplicated partition stays"),
        pytest.param((1, 2), 2, HUNG_MS, "2:12", id="the minimum stays"),
        pytest.param((1, 2), 1, HUNG_MS, "2:2", id="one copy is better than no writes"),
        pytest.param((1, 2), 1, 300, "2:12", id="a slow copy is better than none"),
    ],
)
def test_an_isr_keeps_the_members_that_it_needs(assignment, minimum, flush_ms, partition):
    cluster = Cluster([assignment], minimum=minimum)
    cluster.set(1, flush_ms=flush_ms)
    assert cluster.run(10) == partition


def test_leadership_does_not_return_to_a_full_member_of_the_isr():
    cluster = Cluster([(1, 2)])
    cluster.set(1, is_full=True)
    cluster.run(5)
    cluster.commit(decide_return_leadership(cluster.image))
    assert cluster.partitions == "2:12"

    cluster.set(1, is_full=False)
    cluster.run(1)
    cluster.commit(decide_return_leadership(cluster.image))
    assert cluster.partitions == "1:12"


def test_the_only_broker_with_room_leads():
    cluster = Cluster(minimum=1)
    cluster.set(1, 2, is_full=True)
    assert cluster.run(5) == "3:3 3:3 3:3"


def test_a_slow_disk_is_called_back_if_another_one_hangs():
    cluster = Cluster()
    cluster.set(1, flush_ms=300)
    cluster.run(10)
    cluster.set(2, flush_ms=HUNG_MS)
    cluster.run(10)
    assert cluster.faults == {2: "hung-disk"}


def test_a_leader_of_an_earlier_release_keeps_its_isr():
    cluster = Cluster(old=(2, 3))
    cluster.set(1, is_full=True)
    assert cluster.run(5) == "2:123 2:123 3:123"


def test_a_broker_whose_metadata_stands_still_is_replaced_until_it_has_caught_up():
    cluster = Cluster()
    cluster.stuck_at[1] = cluster.image.offset
    assert cluster.run(10) == UNCHANGED  # It lacks nothing yet.

    cluster.image = applied(cluster.image, [r.NoOpRecord()])
    assert cluster.run(3) == UNCHANGED
    assert not cluster.judge.must_isolate(cluster.image, 1, leading_count=1)
    assert cluster.run(0.5) == WITHOUT_1
    assert cluster.faults == {1: "stale-metadata"}
    assert cluster.judge.must_isolate(cluster.image, 1, leading_count=1)

    del cluster.stuck_at[1]
    cluster.run(0.25)
    assert not cluster.faults


def test_metadata_that_stands_still_everywhere_is_no_fault():
    cluster = Cluster()
    cluster.stuck_at = dict.fromkeys((1, 2, 3), cluster.image.offset - 1)
    assert cluster.run(20) == UNCHANGED
    for node_id in (3, 2, 1):
        del cluster.stuck_at[node_id]
        assert cluster.run(0.5) == UNCHANGED


def test_a_demoted_broker_is_replaced_only_if_it_misses_its_demotion():
    cluster = Cluster()
    cluster.stuck_at[1] = cluster.image.offset
    cluster.links = {each: [ReportedLink(each, 1, 3000, True)] for each in (2, 3)}
    cluster.run(1)
    assert cluster.judge.must_isolate(cluster.image, 1, leading_count=1)
    assert not cluster.judge.must_isolate(cluster.image, 1, leading_count=0)
    assert cluster.run(1) == WITHOUT_1


def test_a_link_between_two_machines_demotes_the_brokers_of_only_one():
    cluster = Cluster([], brokers=9)
    machines = [{1, 4, 7}, {2, 5, 8}]
    for sources, targets in (machines, machines[::-1]):
        for source in sources:
            cluster.links[source] = [ReportedLink(source, each, 3000, True) for each in targets]
    cluster.now_ms += TICK_MS
    for node_id, links in cluster.links.items():
        cluster.judge.note_report(node_id, Report(cluster.now_ms, links))
    verdict = cluster.judge.judge(cluster.image, cluster.live, now_ms=cluster.now_ms)
    assert verdict.demoted_for_links in machines


def test_a_snapshot_keeps_the_faults():
    cluster = Cluster()
    cluster.set(1, flush_ms=250)
    cluster.run(10)
    records = cluster.image.snapshot_records(with_history=True)
    restored = applied(MetadataImage(), (r.decode(r.encode(record)) for record in records))
    assert restored.brokers[1].faults == (("slow-disk", directory(1), 250),)
