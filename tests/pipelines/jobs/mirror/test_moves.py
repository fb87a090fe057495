"""Sinks and mirrors continue after their topic has moved to another cluster."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

import raftlog
from raftlog import Admin, Record
from raftlog.clients.connection.errors import Unreachable
from raftlog.pipelines.jobs.mirror import promotion, target_configs
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.mirror.mirror_helpers import (
    Pair,
    commit,
    committed,
    create,
    delete_records,
    read,
    send,
)
from tests.pipelines.jobs.mirror.test_mirroring import COMPACTED, compact_until
from tests.pipelines.jobs.mirror.test_target_retention import (
    DAY,
    MEGABYTE,
    YEAR,
    alter,
    config,
    limits,
    wait_for_line,
)
from tests.pipelines.tables.lakes import Lake
from tests.waiting import PATIENT, WAIT_S, eventually

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def short_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(promotion, "QUIET_S", 0)


@pytest.fixture(params=["delta", "iceberg"])
def lake(request: pytest.FixtureRequest, tmp_path) -> Lake:
    return Lake(request.param, tmp_path / "lake" / "orders")


def produce(servers: str, topic: str, *values: int | str) -> None:
    """A string is a bad record."""
    texts = [each if isinstance(each, str) else json.dumps({"n": each}) for each in values]
    with Admin(servers, timeout_s=WAIT_S) as admin:
        admin.produce(topic, [Record(text) for text in texts])


@pytest.mark.soak_except(lake="delta")
def test_a_sink_continues_after_a_move_and_the_way_back(pair: Pair, topic: str, lake) -> None:
    create(pair.source, topic)
    produce(pair.source, topic, 1, 2)
    lake.notes(topic, "-b", pair.source)
    produce(pair.source, topic, "bad")
    lake.notes(topic, "-b", pair.source)
    (first_id,) = lake.errors.column("_topic_id")
    produce(pair.source, topic, 3)
    pair.copy(topic)
    pair.command("promote", topic)
    produce(pair.target, topic, 4)
    lake.notes(topic, "-b", pair.target)
    assert sorted(lake.column()) == [1, 2, 3, 4]
    (second_id,) = lake.errors.column("_topic_id")
    assert second_id != first_id  # Otherwise --repair would not find it.
    assert "not the cluster" in lake.refusal(topic, "-b", pair.source)

    run_here("topics", "delete", topic, "-y", "-b", pair.source)
    back = Pair(pair.target, pair.source)
    produce(pair.target, topic, 5)
    back.copy(topic)
    lake.notes(topic, "-b", pair.source)  # A sink may also move before the promotion.
    assert sorted(lake.column()) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("is_ahead", [False, True])
def test_a_mirror_continues_from_a_moved_source(pair: Pair, topic: str, is_ahead: bool) -> None:
    """The topic moves to another name in its cluster, which is the same to a mirror."""
    within = Pair(pair.source, pair.source)
    moved = f"moved.{topic}"
    send(pair.source, topic, 2)
    within.copy(topic, "--as", moved)
    send(pair.source, topic, int(is_ahead), value="lost")
    pair.copy(topic)
    within.command("promote", moved, "--force", "--yes")
    send(pair.source, moved, 3, value="new")

    printed = pair.copy(moved, "--as", topic, status=int(is_ahead))
    if is_ahead:
        assert "lacks the last records" in printed
        pair.copy(topic)
        pair.assert_same(topic)
    else:
        assert read(pair.target, topic) == read(pair.source, moved)


def test_a_moved_source_may_have_deleted_the_last_record(pair: Pair, topic: str) -> None:
    within = Pair(pair.source, pair.source)
    moved = f"moved.{topic}"
    send(pair.source, topic, 2)
    pair.copy(topic)
    delete_records(pair.source, topic, 2)
    within.copy(topic, "--as", moved)
    within.command("promote", moved)
    send(pair.source, moved, 1, value="new")
    assert "copied 1 record" in pair.copy(moved, "--as", topic)


@contextmanager
def new_centre(pair: Pair) -> Iterator[tuple[Pair, Pair]]:
    """Yield the mirror from the old centre to a new one, and that from the edge."""
    with Cluster(1, PATIENT) as cluster:
        servers = cluster.bootstrap_servers
        yield Pair(pair.target, servers), Pair(pair.source, servers)


@pytest.mark.parametrize("positions", ["moved", "left", "ahead"])
def test_new_offsets_continue_in_a_moved_target(pair: Pair, topic: str, positions: str) -> None:
    shared = f"all.{topic}"
    into = (topic, "--into", shared)
    send(pair.source, topic, 2)
    pair.copy(*into)
    with new_centre(pair) as (move, edge):
        assert "It has the position of a job" in move.copy(shared, "--groups")
        send(pair.source, topic, 3, value="new")
        if positions == "ahead":
            pair.copy(*into)
        if positions != "left":
            move.copy("_mirror.*")
        move.command("promote", "--force", "--yes")

        if positions == "moved":
            assert "copied 3 records" in edge.copy(*into)
        else:
            assert "has moved here, but" in edge.copy(*into, status=1)
            assert "copied 5 records" in edge.copy(*into, "--accept-loss")
        assert "copied 0 records" in edge.copy(*into)


@pytest.mark.parametrize("how", [(), ("--force", "--yes")])
def test_an_edge_and_a_sink_continue_in_a_moved_centre(pair: Pair, topic, tmp_path, how) -> None:
    lake = Lake("delta", tmp_path / "lake")
    collected = f"site1.{topic}"
    create(pair.source, topic)
    produce(pair.source, topic, 1, 2)
    pair.copy(topic, "--prefix", "site1.")
    lake.notes(collected, "-b", pair.target)
    with new_centre(pair) as (move, edge):
        move.copy(collected)
        assert "stay mirrors" in move.command("promote", *how)
        produce(pair.source, topic, 3)
        assert "copied 1 record" in edge.copy(topic, "--prefix", "site1.")
        lake.notes(collected, "-b", edge.target)
    assert sorted(lake.column()) == [1, 2, 3]


def test_workers_continue_after_a_move(pair: Pair, topic: str) -> None:
    def work(servers: str, last: int) -> list[int]:
        done = []
        stop = threading.Event()

        def handle(job) -> None:
            done.append(job.offset)
            if job.offset == last:
                stop.set()

        raftlog.work(topic, handle, group=topic, bootstrap_servers=servers, threads=1, stop=stop)
        return done

    send(pair.source, topic, 3)
    assert work(pair.source, 2) == [0, 1, 2]
    send(pair.source, topic, 2)
    topics = (topic, f"dlq.{topic}")
    pair.copy(*topics)
    printed = pair.command("promote", *topics)
    assert f"the share group {topic} continues" in printed
    assert "unlike its source" not in printed  # The dead-letter topic still takes letters.
    assert work(pair.target, 4) == [3, 4]


def choose_a_year(pair: Pair, topic: str) -> str:
    """Give the centre's copy of an edge's topic its own retention, and return its name."""
    create(pair.source, topic, **{"retention.ms": DAY})
    pair.copy(topic, "--prefix", "site1.")
    alter(pair.target, f"site1.{topic}", f"retention.ms={YEAR}")
    return f"site1.{topic}"


def limits_after_a_size_limit(edge: Pair, topic: str) -> tuple[str, str]:
    """Limit the size of the edge's topic while its mirror runs, and return the centre's limits."""
    collected = f"site1.{topic}"
    with edge.running(topic, prefix="site1.") as mirror:
        wait_for_line(mirror, "mirroring")
        alter(edge.source, topic, "retention.bytes=1000", "segment.ms=7654321")
        eventually(lambda: config(edge.target, collected, "segment.ms") == "7654321")
    return limits(edge.target, collected)


def test_a_moved_centre_keeps_its_history(pair: Pair, topic: str, monkeypatch) -> None:
    """No mirror has stored the choice on the old centre, and the first attempt on the new fails."""
    collected = choose_a_year(pair, topic)
    with new_centre(pair) as (move, edge):
        move.copy(collected)
        with monkeypatch.context() as patch:
            patch.setattr(target_configs, "set_configs", lambda *_: Unreachable("no answer"))
            edge.copy(topic, "--prefix", "site1.")
        assert limits_after_a_size_limit(edge, topic) == (YEAR, "-1")


@pytest.mark.parametrize(("edge_ms", "how"), [(YEAR, ()), ("-1", ("--force", "--yes"))])
def test_a_choice_moves_even_if_the_edge_keeps_as_much(pair: Pair, topic, edge_ms, how) -> None:
    collected = choose_a_year(pair, topic)
    pair.copy(topic, "--prefix", "site1.")
    alter(pair.source, topic, f"retention.ms={edge_ms}")
    with new_centre(pair) as (move, edge):
        move.copy(collected)
        move.command("promote", *how)
        assert limits_after_a_size_limit(edge, topic) == (YEAR, "-1")


def test_a_moved_centre_without_a_choice_follows_its_edge(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **{"retention.ms": DAY})
    pair.copy(topic, "--prefix", "site1.")
    with new_centre(pair) as (move, edge):
        move.copy(f"site1.{topic}")
        move.command("promote")
        assert limits_after_a_size_limit(edge, topic) == (DAY, "1000")


def test_a_standby_follows_the_choices_of_its_centre(pair: Pair, topic: str) -> None:
    collected = choose_a_year(pair, topic)
    pair.copy(topic, "--prefix", "site1.")
    with new_centre(pair) as (standby, _):
        standby.copy(collected)
        alter(pair.target, collected, "retention.ms=-1")
        assert "follows the retention of its source" in standby.copy(collected)
        assert limits(standby.target, collected) == ("-1", "-1")

        alter(pair.source, topic, "retention.ms=-1")
        alter(pair.target, collected, "mirror.retention=")
        pair.copy(topic, "--prefix", "site1.")
        standby.copy(collected)
        assert config(standby.target, collected, "mirror.retention") == "1 -1 -1"


def test_a_standby_keeps_its_size_limit_when_its_source_moves(pair: Pair, topic: str) -> None:
    within = Pair(pair.source, pair.source)
    moved = f"moved.{topic}"
    create(pair.source, topic, **{"retention.ms": YEAR, "retention.bytes": MEGABYTE})
    pair.copy(topic)
    within.copy(topic, "--as", moved)
    within.command("promote", moved)
    alter(pair.source, moved, f"retention.ms={DAY}")
    assert "follows the retention of its source" in pair.copy(moved, "--as", topic)
    assert limits(pair.target, topic) == (YEAR, MEGABYTE)


def test_an_edge_may_compact_while_its_centre_moves(pair: Pair, topic: str) -> None:
    collected = f"site1.{topic}"
    create(pair.source, topic, **COMPACTED)
    send(pair.source, topic, 1)
    pair.copy(topic, "--prefix", "site1.")
    commit(pair.target, collected, 1, "")
    with new_centre(pair) as (move, edge):
        move.copy(collected, "--groups")
        move.command("promote", "--force", "--yes")
        assert not committed(move.target, collected).metadata
        send(pair.source, topic, 1, value="new")
        compact_until(pair, topic, lambda records: records[0][0] > 0)
        edge.copy(topic, "--prefix", "site1.")
        assert "stop this mirror" in move.copy(collected, status=1)


def test_new_topics_and_sites_begin_in_a_moved_target(pair: Pair, topic: str) -> None:
    into = (f"{topic}*", "--into", f"all.{topic}")
    send(pair.source, topic, 2)
    pair.copy(*into)
    with new_centre(pair) as (move, edge):
        move.copy(f"all.{topic}", "_mirror.*")
        move.command("promote")
        create(pair.source, f"{topic}.later")
        send(pair.source, f"{topic}.later", 3)
        assert "copied 3 records" in edge.copy(*into)

        # The cluster of the old centre serves as a new site.
        for name in (topic, f"{topic}.later"):
            send(move.source, name, 1)
            printed = move.copy(*into)
            assert f"no position names {name}, so it is new" in printed
            assert "copied 1 record" in printed


def test_a_moved_target_with_another_name_repeats_nothing(pair: Pair, topic: str) -> None:
    send(pair.source, topic, 3)
    pair.copy(topic, "--into", f"all.{topic}")
    with new_centre(pair) as (move, edge):
        move.copy(f"all.{topic}", "--as", "readings")
        move.copy("_mirror.*")
        move.command("promote")
        assert "had another name" in edge.copy(topic, "--into", "readings", status=1)
        assert len(read(edge.target, "readings")) == 3


def test_a_recreated_source_still_stops_in_a_moved_target(pair: Pair, topic: str) -> None:
    into = (topic, "--into", f"all.{topic}")
    send(pair.source, topic, 3)
    pair.copy(*into)
    run_here("topics", "delete", topic, "-y", "-b", pair.source)
    create(pair.source, topic)
    send(pair.source, topic, 1, value="new")
    with new_centre(pair) as (move, edge):
        move.copy(f"all.{topic}", "_mirror.*")
        move.command("promote")
        assert "created again" in edge.copy(*into, status=1)
        assert "copied 1 record" in edge.copy(*into, "--accept-loss")


def test_a_site_is_not_new_until_the_positions_are_promoted(pair: Pair, topic: str) -> None:
    """Until then, its own positions may still be on their way."""
    into = (topic, "--into", f"all.{topic}")
    send(pair.source, topic, 1)
    pair.copy(*into)
    with new_centre(pair) as (move, _):
        move.copy(f"all.{topic}", "_mirror.*")
        move.command("promote", f"all.{topic}")
        send(move.source, topic, 1)
        assert "has no position" in move.copy(*into, status=1)
