"""A source that has lost records stops its topic. A target that has lost some gets them again."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest
from confluent_kafka import Consumer, TopicPartition

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.wire import WireClient
from raftlog.pipelines.jobs.mirror import mirror as mirror_module
from raftlog.pipelines.jobs.mirror import positions, promotion
from raftlog.pipelines.jobs.mirror.copier import Copier
from raftlog.pipelines.jobs.mirror.same_offsets import SameOffsets
from raftlog.pipelines.jobs.mirror.topics import MirroredPartition
from raftlog.pipelines.jobs.mirror.transactions import TopicWriter
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.mirror.mirror_helpers import (
    Pair,
    Running,
    create,
    delete_records,
    offsets,
    read,
    send,
)
from tests.pipelines.jobs.mirror.test_mirroring import COMPACTED, compact_until
from tests.waiting import PATIENT, WAIT_S, eventually

pytestmark = [pytest.mark.failover, pytest.mark.long]

POLICIES = ("delete", "compact")
LOST = "so it has lost records or was restored"


@pytest.fixture(autouse=True)
def short_doubt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mirror_module, "DOUBT_S", 0)


@pytest.fixture
def node() -> Iterator[Cluster]:
    with Cluster(1, PATIENT) as cluster:
        yield cluster


def copy_directory(node: Cluster, copy: Path) -> None:
    node.stop(1)
    shutil.copytree(Path(node.directory, "node-1"), copy / "node-1")
    node.restart(1)


def put_back(node: Cluster, copy: Path) -> None:
    node.stop(1)
    shutil.rmtree(Path(node.directory, "node-1"))
    shutil.copytree(copy / "node-1", Path(node.directory, "node-1"))
    node.restart(1)


@contextmanager
def unreadable(cluster: Cluster) -> Iterator[None]:
    """Keep a running mirror from seeing the source before it has grown again."""
    with (
        cluster.fail("Fetch", error="NOT_LEADER_OR_FOLLOWER"),
        cluster.fail("ListOffsets", error="NOT_LEADER_OR_FOLLOWER"),
    ):
        yield


def losses_of(mirror: Running, count: int) -> list[str]:
    eventually(lambda: len(mirror.report.losses) == count, "the topics to stop")
    return list(mirror.report.losses)


def test_a_lost_session_is_no_failure_but_the_last_record_is_compared(
    pair, topic, node, monkeypatch
) -> None:
    pair = Pair(node.bootstrap_servers, pair.target)
    node.create_topic(topic)
    send(pair.source, topic, 2)
    failures = []
    monkeypatch.setattr(MirroredPartition, "fail", lambda *given: failures.append(given))
    compared = []
    confirm = Copier._confirm

    def note_comparison(copier, partition, records, *, end_offset) -> None:
        compared.extend(each.offset for each in records)
        confirm(copier, partition, records, end_offset=end_offset)

    monkeypatch.setattr(Copier, "_confirm", note_comparison)
    with pair.running(topic):
        pair.wait_for(topic)
        # The next request opens a new connection, as after the broker has closed an idle one.
        answers = iter([False])
        is_usable = WireClient.is_usable

        def is_usable_unless_idle(client: WireClient) -> bool:
            is_fetching = threading.current_thread().name == "raftlog-fetch"
            is_source = f":{client.server[1]}" in pair.source
            return is_usable(client) and (not (is_fetching and is_source) or next(answers, True))

        monkeypatch.setattr(WireClient, "is_usable", is_usable_unless_idle)
        eventually(lambda: 1 in compared, "the comparison")
        send(pair.source, topic, 2)
        pair.wait_for(topic)
    pair.assert_same(topic)
    assert not failures


@pytest.mark.parametrize("is_running", [False, True], ids=["down", "running"])
def test_a_source_from_an_earlier_copy_stops(pair, topic, node, tmp_path, is_running) -> None:
    pair = Pair(node.bootstrap_servers, pair.target)
    # The source gets fewer new records than it has lost, as many, or more.
    counts = {f"{topic}.{policy}.{count}": count for policy in POLICIES for count in (2, 5, 9)}
    for name in counts:
        node.create_topic(name, config={"cleanup.policy": name.split(".")[-2]})
        send(pair.source, name, 5, **{"linger.ms": 0})
    intact = f"{topic}.intact"
    node.create_topic(intact)
    send(pair.source, intact, 5)
    copy_directory(node, tmp_path)
    for name in counts:
        send(pair.source, name, 5, value="lost", **{"linger.ms": 0})
    pair.copy(f"{topic}*")
    copied = {name: read(pair.target, name) for name in counts}

    with ExitStack() as stack:
        if is_running:
            mirror = stack.enter_context(pair.running(f"{topic}*"))
            eventually(lambda: mirror.report.lag_records == 0)
        with unreadable(node):
            put_back(node, tmp_path)
            for name, count in counts.items():
                send(pair.source, name, count, value="foreign", **{"linger.ms": 0})
        if not is_running:
            mirror = stack.enter_context(pair.running(f"{topic}*"))
        assert all(LOST in loss for loss in losses_of(mirror, len(counts)))
        send(pair.source, intact, 1)
        pair.wait_for(intact)
    assert {name: read(pair.target, name) for name in counts} == copied

    grown = f"{topic}.delete.9"
    assert "can't continue at the same offsets" in pair.copy(grown, "--accept-loss", status=1)
    assert read(pair.target, grown) == copied[grown]


def test_a_source_that_is_put_back_during_a_slow_write_stops(
    pair, topic, node, tmp_path, monkeypatch
) -> None:
    """The mirror sees no outage, and the source uses the same leader epoch a second time."""
    source = node.bootstrap_servers
    pair = Pair(source, pair.target)
    send(source, topic, 5)
    copy_directory(node, tmp_path)
    is_writing, may_write = threading.Event(), threading.Event()
    write = SameOffsets.write

    def slow_write(*arguments):
        is_writing.set()
        may_write.wait(WAIT_S)
        return write(*arguments)

    with pair.running(topic) as mirror:
        pair.wait_for(topic)
        monkeypatch.setattr(SameOffsets, "write", slow_write)
        send(source, topic, 5, value="lost")
        assert is_writing.wait(WAIT_S)
        send(source, topic, 1, value="lost")  # This ends the open fetch.
        put_back(node, tmp_path)
        for count in (6, 3):  # A batch ends exactly at the mirror's position.
            send(source, topic, count, value="foreign")
        may_write.set()
        eventually(lambda: mirror.report.losses or mirror.report.copied_count > 11)
    assert "foreign" not in str(read(pair.target, topic))
    assert LOST in mirror.report.losses[0]


def test_an_unclean_election_stops(pair: Pair, topic: str) -> None:
    with Cluster(3) as source:
        pair = Pair(source.bootstrap_servers, pair.target)
        config = {"unclean.leader.election.enable": True, "min.insync.replicas": 1}
        source.create_topic(topic, replicas=2, config=config)
        eventually(lambda: len(source.in_sync_replicas(topic)) == 2)
        send(pair.source, topic, 5)
        leader = source.leader_of(topic)
        (follower,) = set(source.newest_image().partition((topic, 0)).replicas) - {leader}
        with pair.running(topic) as mirror:
            source.stop(follower)
            send(pair.source, topic, 5, value="lost")
            copied = read(pair.source, topic)
            pair.wait_for(topic)
            with unreadable(source):
                source.stop(leader)
                source.restart(follower)
                send(pair.source, topic, 9, value="foreign")
            assert LOST in losses_of(mirror, 1)[0]
        assert LOST in pair.copy(topic, status=1)
    assert read(pair.target, topic) == copied


def test_a_last_record_that_the_source_has_compacted_stops_nothing(pair: Pair, topic: str) -> None:
    eager = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0", "segment.ms": "1"}
    create(pair.source, topic, **eager)
    send(pair.source, topic, 3)
    pair.copy(topic)

    def is_compacted() -> bool:
        send(pair.source, topic, 3)
        first_offset, *_ = read(pair.source, topic)[0]
        return first_offset >= 3

    eventually(is_compacted, "compaction")
    pair.copy(topic)
    assert read(pair.target, topic)[-3:] == read(pair.source, topic)[-3:]


def test_new_leaders_and_restarts_stop_nothing(topic: str, monkeypatch) -> None:
    monkeypatch.undo()
    with Cluster(3) as cluster:
        # The cluster is both the source and the target, so each restart hits both.
        pair = Pair(cluster.bootstrap_servers, cluster.bootstrap_servers)
        names = [f"{topic}.{policy}" for policy in POLICIES]
        for name, policy in zip(names, POLICIES, strict=True):
            cluster.create_topic(name, config={"cleanup.policy": policy})

        def send_and_wait() -> None:
            for name in names:
                send(pair.source, name, 5, **{"enable.idempotence": True, "linger.ms": 0})
            for name in names:
                cluster.records(f"copy.{name}", count=len(cluster.records(name)), timeout=120)

        with pair.running(*names, prefix="copy.") as mirror:
            send_and_wait()
            for node_id in cluster.node_ids:
                cluster.stop(node_id)
                send_and_wait()
                cluster.restart(node_id)
                eventually(lambda: all(len(cluster.in_sync_replicas(n)) == 3 for n in names))
            for node_id in cluster.node_ids:
                cluster.kill(node_id)
            cluster.restart(*cluster.node_ids)
            send_and_wait()
            assert not mirror.report.losses
        for name in names:
            assert read(pair.target, f"copy.{name}") == read(pair.source, name)


@pytest.mark.parametrize("is_running", [False, True], ids=["down", "running"])
def test_a_target_from_an_earlier_copy_continues(pair, topic, node, tmp_path, is_running) -> None:
    """The source gets no new record, so no refused write shows what the target has lost."""
    pair = Pair(pair.source, node.bootstrap_servers)
    send(pair.source, topic, 5)
    pair.copy(topic)
    copy_directory(node, tmp_path)
    send(pair.source, topic, 5)
    pair.copy(topic)
    if is_running:
        with pair.running(topic) as mirror:
            eventually(lambda: mirror.report.lag_records == 0)
            put_back(node, tmp_path)
            pair.wait_for(topic)
    else:
        put_back(node, tmp_path)
        assert "copied 5 records" in pair.copy(topic)
    pair.assert_same(topic)


def test_a_target_from_an_earlier_copy_hides_no_tombstone(pair, topic, node, tmp_path) -> None:
    pair = Pair(pair.source, node.bootstrap_servers)
    create(pair.source, topic, **COMPACTED, **{"delete.retention.ms": "3000"})
    send(pair.source, topic, 2)

    def has_same_end() -> bool:
        return offsets(pair.source, topic).stop == offsets(pair.target, topic).stop

    with pair.running(topic) as mirror:
        pair.wait_for(topic)
        copy_directory(node, tmp_path)
        send(pair.source, topic, 1, value=None)
        compact_until(pair, topic, lambda records: all(key != b"k0" for _, key, *_ in records))
        # On a slow machine, the mirror may have missed the tombstone already.
        eventually(lambda: mirror.report.losses or has_same_end())
        put_back(node, tmp_path)
        eventually(lambda: mirror.report.losses or len(read(pair.target, topic)) > 2)
    assert "delete.retention.ms" in str(mirror.report.losses)


def test_a_standby_takes_over_and_gives_back(node: Cluster, monkeypatch) -> None:
    monkeypatch.setattr(promotion, "QUIET_S", 0)

    def commit(servers: str, offset: int) -> None:
        with closing(Consumer({"bootstrap.servers": servers, "group.id": "billing"})) as consumer:
            consumer.commit(offsets=[TopicPartition("orders", 0, offset)], asynchronous=False)

    with Cluster(1, PATIENT) as second:
        main, standby = node.bootstrap_servers, second.bootstrap_servers
        send(main, "orders", 10)
        commit(main, 7)
        Pair(main, standby).copy("*", "--groups")
        send(main, "orders", 2, value="lost")
        node.kill(1)

        printed = run_here("mirror", "promote", "--to", standby, "--force", "--yes")
        assert "from offset 10 on" in "".join(printed)
        assert second.committed("billing") == {("orders", 0): 7}
        send(standby, "orders", 5, value="new")
        commit(standby, 13)

        node.restart(1)
        place = ("--partition", "0", "--offset", "10")
        saved, _ = run_here("consume", "orders", *place, "--json", "-b", main)
        assert saved.count("lost") == len(saved.splitlines()) == 2
        run_here("topics", "delete", "orders", "-y", "-b", main)
        back = Pair(standby, main)
        back.copy("*", "--groups")
        back.command("promote")
        back.assert_same("orders")
        assert node.committed("billing") == {("orders", 0): 13}

        run_here("topics", "delete", "orders", "-y", "-b", standby)
        assert "copied 15 records" in Pair(main, standby).copy("*", "--groups")
        assert second.committed("billing") == {("orders", 0): 13}


@pytest.mark.parametrize("later_count", [0, 1], ids=["idle", "busy"])
def test_new_offsets_continue_in_a_target_from_an_earlier_copy(
    pair, topic, node, tmp_path, later_count
) -> None:
    pair = Pair(pair.source, node.bootstrap_servers)

    def values(servers: str) -> list[bytes]:
        return [value for _, _, value, *_ in read(servers, topic)]

    send(pair.source, topic, 3)
    pair.copy(topic, "--into", topic)
    copy_directory(node, tmp_path)
    with pair.running(topic, into=topic) as mirror:
        send(pair.source, topic, 3, value="lost")
        eventually(lambda: mirror.report.copied_count == 3 and mirror.report.lag_records == 0)
        put_back(node, tmp_path)
        send(pair.source, topic, later_count, value="later")
        wanted = values(pair.source)
        eventually(lambda: wanted[-1] in values(pair.target), "the last record")
    assert values(pair.target) == wanted


class Surveys:
    """Counts the surveys of all mirrors, and holds them back while `pause` is locked."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.pause = threading.Lock()
        self._count = 0
        survey = mirror_module.Mirror._survey

        def held_survey(mirror) -> None:
            with self.pause:
                survey(mirror)
                self._count += 1

        monkeypatch.setattr(mirror_module.Mirror, "_survey", held_survey)

    def wait_for(self, count: int) -> None:
        goal = self._count + count
        eventually(lambda: self._count >= goal, "surveys")


def test_positions_that_were_lost_before_the_mirror_read_them(
    pair, topic, node, tmp_path, monkeypatch
) -> None:
    pair = Pair(pair.source, node.bootstrap_servers)
    surveys = Surveys(monkeypatch)
    send(pair.source, topic, 3)
    with pair.running(topic, into=topic) as mirror:
        eventually(lambda: mirror.report.copied_count == 3)
        copy_directory(node, tmp_path)
        surveys.wait_for(2)
        with surveys.pause:
            send(pair.source, topic, 3, value="lost")
            eventually(lambda: mirror.report.copied_count == 6)
            put_back(node, tmp_path)
        eventually(lambda: len(read(pair.target, topic)) == 6)


def test_positions_that_are_lost_while_the_mirror_reads_them(
    pair, topic, node, tmp_path, monkeypatch
) -> None:
    """The mirror must not wait for an end that the target no longer has."""
    pair = Pair(pair.source, node.bootstrap_servers, timeout_s=10 * WAIT_S)
    surveys = Surveys(monkeypatch)
    is_put_back = threading.Event()
    read_positions = positions.StoredPositions._read

    def late_read(stored, brokers, wanted: range) -> None:
        if wanted.stop > stored._offset and not is_put_back.is_set():
            put_back(node, tmp_path)
            is_put_back.set()
        read_positions(stored, brokers, wanted)

    send(pair.source, topic, 3)
    with pair.running(topic, into=topic) as mirror:
        eventually(lambda: mirror.report.copied_count == 3)
        surveys.wait_for(2)
        copy_directory(node, tmp_path)
        surveys.wait_for(2)
        with surveys.pause:
            send(pair.source, topic, 3, value="lost")
            eventually(lambda: mirror.report.copied_count == 6)
            monkeypatch.setattr(positions.StoredPositions, "_read", late_read)
        assert is_put_back.wait(WAIT_S)
        eventually(lambda: len(read(pair.target, topic)) == 6)


def test_another_mirror_does_not_hide_lost_positions(pair, topic, node, tmp_path, monkeypatch):
    pair = Pair(pair.source, node.bootstrap_servers)
    other = f"{topic}.other"
    between_surveys = threading.Lock()
    survey = mirror_module.Mirror._survey
    surveys = []

    def held_survey(mirror) -> None:
        with between_surveys if mirror._options.into == topic else ExitStack():
            survey(mirror)
            surveys.append(mirror)

    def values(servers: str) -> list[bytes]:
        return [value for _, _, value, *_ in read(servers, topic)]

    def wait_for_a_survey() -> None:
        surveys.clear()
        eventually(lambda: len(surveys) > 1)

    monkeypatch.setattr(mirror_module.Mirror, "_survey", held_survey)
    send(pair.source, topic, 3)
    pair.copy(topic, "--into", topic)
    copy_directory(node, tmp_path)
    with pair.running(topic, into=topic) as mirror:
        send(pair.source, topic, 3, value="lost")
        eventually(lambda: mirror.report.copied_count == 3)
        wait_for_a_survey()
        with between_surveys:
            put_back(node, tmp_path)
            for _ in range(2):
                send(pair.source, other, 1)
                pair.copy(other, "--into", other)
        wait_for_a_survey()
        send(pair.source, topic, 1, value="later")
        eventually(lambda: b"later0" in values(pair.target))
    assert values(pair.target) == values(pair.source)


def test_a_compaction_of_the_positions_ends_no_stop(topic, tmp_path, monkeypatch) -> None:
    surveys = Surveys(monkeypatch)
    monkeypatch.setattr(positions, "CONFIGS", positions.CONFIGS | COMPACTED)
    other = f"{topic}.other"
    cleaning = PATIENT | {"log.cleaner.backoff.ms": 100}
    with Cluster(1, cleaning) as source, Cluster(1, cleaning) as target:
        pair = Pair(source.bootstrap_servers, target.bootstrap_servers)
        create(pair.source, topic, **COMPACTED)
        # A target with the configs of the first source would compact the records of the other.
        create(pair.target, "all", **{"retention.ms": "-1"})
        send(pair.source, other, 1)
        copy_directory(source, tmp_path)
        send(pair.source, topic, 2, value="lost")
        with pair.running(f"{topic}*", into="all") as mirror:
            eventually(lambda: mirror.report.copied_count == 3)
            put_back(source, tmp_path)
            losses_of(mirror, 1)
            send(pair.source, topic, 2, value="skipped")
            send(pair.source, topic, 2, value="later")
            compact_until(pair, topic, lambda records: records[0][0] >= 2)
            send(pair.source, other, 1)
            eventually(lambda: mirror.report.copied_count == 4)
            surveys.wait_for(2)
            stored = positions.positions_topic(source.cluster_id)
            with surveys.pause:
                # A claim may come later, but only a position is replaced.
                last_offset = max(
                    offset for offset, key, *_ in read(pair.target, stored) if key.endswith(b"/0")
                )

                def is_compacted() -> bool:
                    send(pair.source, other, 1)
                    return all(offset != last_offset for offset, *_ in read(pair.target, stored))

                eventually(is_compacted)
            surveys.wait_for(5)
            assert mirror.report.losses


def test_lost_positions_of_a_deleted_topic_disturb_no_other(
    pair, topic, node, tmp_path, monkeypatch
) -> None:
    surveys = Surveys(monkeypatch)
    pair = Pair(pair.source, node.bootstrap_servers)
    deleted = f"{topic}.deleted"
    send(pair.source, topic, 1)
    send(pair.source, deleted, 1)
    with pair.running(f"{topic}*", into="all") as mirror:
        eventually(lambda: mirror.report.copied_count == 2)
        copy_directory(node, tmp_path)
        send(pair.source, deleted, 1)
        eventually(lambda: mirror.report.copied_count == 3)
        run_here("topics", "delete", deleted, "-y", "-b", pair.source)
        surveys.wait_for(2)
        put_back(node, tmp_path)
        surveys.wait_for(3)
        fences = []
        fence = TopicWriter.fence
        monkeypatch.setattr(TopicWriter, "fence", lambda *given: fences.append(fence(*given)))
        surveys.wait_for(5)
    assert not fences


def test_a_target_that_has_lost_only_a_claim_hides_no_deleted_records(
    pair, topic, node, tmp_path, monkeypatch
) -> None:
    surveys = Surveys(monkeypatch)
    pair = Pair(pair.source, node.bootstrap_servers)
    empty = f"{topic}.empty"
    send(pair.source, topic, 1)
    with pair.running(f"{topic}*", into="all") as mirror:
        eventually(lambda: mirror.report.copied_count == 1)
        copy_directory(node, tmp_path)
        create(pair.source, empty)
        surveys.wait_for(5)
        with surveys.pause:
            put_back(node, tmp_path)
        surveys.wait_for(5)
    send(pair.source, empty, 3)
    delete_records(pair.source, empty, 2)
    assert "--accept-loss" in pair.copy(empty, "--into", "all", status=1)


def test_a_passing_error_ends_no_stop(pair, topic, monkeypatch) -> None:
    surveys = Surveys(monkeypatch)
    send(pair.source, topic, 1)
    send(pair.source, f"{topic}.other", 1)
    pair.copy(f"{topic}*")
    send(pair.source, topic, 3)
    delete_records(pair.source, topic, 3)
    prepare = SameOffsets.prepare

    def failing(target, topics) -> dict:
        return {**prepare(target, topics), topic: ClientError("not now")}

    with pair.running(f"{topic}*") as mirror:
        losses_of(mirror, 1)
        monkeypatch.setattr(SameOffsets, "prepare", failing)
        surveys.wait_for(10)
        assert mirror.report.losses
