"""`Admin.consume` with highly compressed batches, and while leaders, topics and groups change."""

from __future__ import annotations

import subprocess
import sys
import tracemalloc
import warnings
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import islice
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer
from confluent_kafka import TopicPartition as Position

from raftlog import Admin, ClientError, NotFound, Unreachable
from raftlog.base.codes import ApiKey
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol import batches
from raftlog.clients.connection.session import Session
from raftlog.clients.records.batch_fetcher import fetcher, unpacking
from raftlog.clients.records.record import Record
from raftlog.clients.records.record_reader import membership, reader
from raftlog.clients.records.record_reader.reader import Events, Following, Reader, Selection
from raftlog.clients.records.share_groups import share_fetcher, share_membership, share_reader
from raftlog.clients.records.share_groups.share_sessions import ShareSessions
from raftlog.testing import Cluster

LARGE_BYTES = 1_000_000
FROM_START = {"share.auto.offset.reset": "earliest"}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=30) as opened:
        yield opened


def values(records: Iterator[Any], count: int | None = None) -> list[bytes]:
    return [record.value for record in islice(records, count)]


def test_a_chunk_has_only_a_part_of_a_large_batch(cluster: Cluster) -> None:
    cluster.create_topic("large-batch")
    settings = {"compression.type": "zstd", "linger.ms": 60_000}
    sizes = {"message.max.bytes": 20 * LARGE_BYTES, "batch.size": 20 * LARGE_BYTES}
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, **settings, **sizes})
    producer.list_topics("large-batch")
    for _ in range(100):
        producer.produce("large-batch", bytes(LARGE_BYTES // 10), partition=0)
    assert producer.flush(30) == 0
    key = TopicPartition("large-batch", 0)
    session = Session(cluster.bootstrap_servers)
    with closing(Reader(session, [key.topic], events=Events())) as opened:
        opened.assign({key: 0}, {key: 100})
        counts = list(map(len, opened.chunks(Selection())))
    assert sum(counts) == 100
    assert max(counts) <= 10


@pytest.mark.parametrize("kind", ["alone", "group", "share_group"])
def test_one_batch_is_unpacked_at_a_time(
    kind: str, cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unpacking, "BATCH_BYTES_MAX", 2 * LARGE_BYTES)
    cluster.create_topic(kind)
    options: dict[str, Any] = {} if kind == "alone" else {kind: kind}
    if kind == "share_group":
        admin.alter_configs("group", kind, configs=FROM_START)
    settings = {
        "compression.type": "zstd",
        "message.max.bytes": 10 * LARGE_BYTES,
        "batch.num.messages": 1,
    }
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, **settings})
    sizes = [1] * 3 + [LARGE_BYTES] * 20
    for size in (*sizes, 3 * LARGE_BYTES):
        producer.produce(kind, bytes(size))
    assert producer.flush(30) == 0
    records = admin.consume(kind, **options)
    next(records)
    tracemalloc.start()
    try:
        assert [len(record.value or b"") for record in islice(records, len(sizes) - 1)] == sizes[1:]
        assert tracemalloc.get_traced_memory()[1] < 10 * LARGE_BYTES
    finally:
        tracemalloc.stop()
    with pytest.raises(
        ClientError,
        match=rf"{kind}-0: the batch at offset 23 has more than 2 MB .* begin at offset 24",
    ):
        next(records)
    assert kind != "group" or cluster.committed(kind) == {(kind, 0): 23}


def test_a_rejected_record_is_not_delivered_again(cluster: Cluster, admin: Admin) -> None:
    cluster.create_topic("jobs")
    admin.alter_configs("group", "rejecting", configs=FROM_START)
    admin.produce("jobs", list("abcd"), transactional_id="jobs", transaction_size=1)
    assert values(
        admin.consume("jobs", share_group="rejecting", acknowledge="reject", count=2)
    ) == [b"a", b"b"]
    assert values(admin.consume("jobs", share_group="rejecting", count=2)) == [b"c", b"d"]


def test_a_member_of_a_share_group_joins_and_fetches_again_after_errors(
    cluster: Cluster, admin: Admin
) -> None:
    cluster.create_topic("shaky")
    admin.alter_configs("group", "shaky", configs=FROM_START)
    admin.produce("shaky", list("ab"))
    with (
        cluster.disconnect("ShareGroupHeartbeat", times=1),
        cluster.disconnect("ShareFetch", times=1),
    ):
        assert values(admin.consume("shaky", share_group="shaky", count=2)) == [b"a", b"b"]
    assert not admin.describe_group("shaky").members


def test_an_idle_reader_names_no_partition_in_its_fetches(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetcher, "FETCH_WAIT_MS", 20)
    cluster.create_topic("idle", partitions=3)
    before = max((each.sent for each in cluster.transcript().exchanges), default=-1)

    def fetches() -> list[Any]:
        return [
            each.decoded_request()
            for each in cluster.transcript().exchanges
            if each.api_key == ApiKey.FETCH and each.sent > before
        ]

    idle = fetcher.Fetcher(
        Session(cluster.bootstrap_servers), ["idle"], is_committed=False, on_outage=lambda: None
    )
    keys = [TopicPartition("idle", number) for number in range(3)]
    with closing(idle):
        idle.assign(dict.fromkeys(keys, (0, -1)), {})
        assert {idle.next(30) for _ in keys} == {fetcher.End(key, 0) for key in keys}
        while len(fetches()) < 4:
            assert idle.next(0.02) is None
    assert not fetches()[-1].topics


@pytest.mark.parametrize("group", [None, "followers"], ids=["no-group", "group"])
def test_a_reader_follows_a_topic_that_is_created_again(
    group: str | None, cluster: Cluster, admin: Admin
) -> None:
    topic = f"again-{group}"
    gaps = []

    class Continuing(Events):
        def gap(self, problem: str) -> None:
            gaps.append(problem)

    cluster.create_topic(topic)
    admin.produce(topic, list("ab"))
    following = Reader(
        Session(cluster.bootstrap_servers),
        [topic],
        events=Continuing(),
        group=group,
        following=Following(()) if group else None,
    )
    with closing(following), closing(following.records(Selection(follow=True))) as records:
        if group is None:
            following.assign({TopicPartition(topic, 0): 0}, {})
        else:
            following.subscribe()
        assert values(records, 2) == [b"a", b"b"]
        admin.delete_topic(topic)
        cluster.create_topic(topic)
        admin.produce(topic, list("cde"))
        assert values(records, 3) == [b"c", b"d", b"e"]
    assert gaps == ([] if group else [f"{topic}-0: the topic was deleted and created again"])


def test_a_member_that_ends_leaves_no_offset_in_a_new_topic(cluster: Cluster, admin: Admin) -> None:
    cluster.create_topic("replaced")
    admin.produce("replaced", list("ab"))
    for record in admin.consume("replaced", group="replaced", count=2):
        if record.value == b"b":
            admin.delete_topic("replaced")
            cluster.create_topic("replaced")
            admin.produce("replaced", list("cde"))
    assert values(admin.consume("replaced", group="replaced")) == [b"c", b"d", b"e"]


def test_only_a_reader_that_follows_outlasts_a_deleted_topic(
    cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader, "MISSING_S_MAX", 0.1)
    for topic in ("deleted", "kept"):
        cluster.create_topic(topic)
    admin.produce("deleted", ["a"])
    ending = admin.consume("deleted")
    following = admin.consume(["deleted", "kept"], follow=True)
    admin.delete_topic("deleted")
    with pytest.raises(NotFound, match="deleted: the topic was deleted"):
        next(ending)
    admin.produce("kept", ["b"])
    with closing(following):
        assert values(following, 1) == [b"b"]


@pytest.mark.long
def test_members_lose_no_record_in_a_rebalance(cluster: Cluster, admin: Admin) -> None:
    cluster.create_topic("shared", partitions=2)
    admin.produce("shared", [Record(str(number), partition=number % 2) for number in range(100)])
    first = admin.consume("shared", group="two")
    seen = values(first, 10)
    with ThreadPoolExecutor(1) as thread:
        second = thread.submit(lambda: values(admin.consume("shared", group="two")))
        cluster.wait_until(lambda: second.done() or len(admin.describe_group("two").members) == 2)
        seen += values(first) + second.result()
    seen += values(admin.consume("shared", group="two"))
    assert set(map(int, seen)) == set(range(100))


def test_a_reader_follows_the_leader_without_its_bootstrap_server() -> None:
    with Cluster(3) as cluster, Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        cluster.create_topic("moving")
        leader = cluster.leader_of("moving")
        (server,) = (
            one
            for one in cluster.bootstrap_servers.split(",")
            if cluster.node_at(int(one.rpartition(":")[2])) == leader
        )
        admin.produce("moving", ["0"])
        with (
            Admin(server, timeout_s=30) as other,
            closing(other.consume("moving", follow=True)) as records,
        ):
            assert next(records).value == b"0"
            cluster.stop(leader)
            admin.produce("moving", ["1"])
            assert next(records).value == b"1"


def shared(cluster: Cluster, admin: Admin, name: str, **configs: str) -> None:
    cluster.create_topic(name)
    admin.alter_configs("group", name, configs=FROM_START | configs)
    admin.produce(name, list("abcde"))


def test_a_count_does_not_use_up_the_deliveries_of_other_records(
    cluster: Cluster, admin: Admin
) -> None:
    shared(cluster, admin, "counted", **{"share.delivery.count.limit": "2"})
    assert [values(admin.consume("counted", share_group="counted", count=1)) for _ in range(4)] == [
        [b"a"],
        [b"b"],
        [b"c"],
        [b"d"],
    ]


def test_a_large_count_does_not_use_them_up_either(
    cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(share_fetcher, "RECORDS_PER_FETCH", 1)
    shared(cluster, admin, "large-count", **{"share.delivery.count.limit": "2"})
    assert [
        values(admin.consume("large-count", share_group="large-count", count=1)) for _ in range(3)
    ] == [[b"a"], [b"b"], [b"c"]]


def test_an_assignment_ends_the_wait_of_a_member(cluster: Cluster, admin: Admin) -> None:
    shared(cluster, admin, "woken")
    session = Session(cluster.bootstrap_servers)
    with closing(ShareSessions(session, "woken", ["woken"], on_outage=lambda: None)) as sessions:
        while not sessions.member.assignment():
            assert sessions.receive(wait_s=3600) is None


def test_a_share_group_that_assigns_nothing_is_not_an_empty_topic(
    cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(share_reader, "JOIN_S_MAX", 0.1)
    monkeypatch.setattr(share_membership.ShareMembership, "assignment", lambda _: frozenset())
    shared(cluster, admin, "unassigned")
    with pytest.raises(Unreachable, match="has assigned no partition"):
        values(admin.consume("unassigned", share_group="unassigned"))


@pytest.mark.parametrize("count", [2, None], ids=["at the end", "after a break"])
def test_a_failed_acknowledgement_is_reported(
    cluster: Cluster, admin: Admin, count: int | None
) -> None:
    shared(cluster, admin, name := f"unconfirmed-{count}")
    records = admin.consume(name, share_group=name, count=count)
    with (
        cluster.fail("ShareAcknowledge", error="NOT_LEADER_OR_FOLLOWER"),
        pytest.warns(RuntimeWarning, match="2 records may come again"),
    ):
        assert values(records, 3)[:2] == [b"a", b"b"]
        records.close()


def test_fetches_that_fail_are_not_the_end_of_a_share_group(
    cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(share_reader, "SILENCE_S_MAX", 0.5)
    shared(cluster, admin, "failing")
    with (
        cluster.disconnect("ShareFetch"),
        pytest.raises(Unreachable, match=r"group failing: .*no record arrived"),
    ):
        values(admin.consume("failing", share_group="failing"))


def test_an_iterator_that_is_open_at_the_exit_acknowledges_its_records(
    cluster: Cluster, admin: Admin
) -> None:
    shared(cluster, admin, "left")
    records = (
        f"records = raftlog.Admin({cluster.bootstrap_servers!r}, timeout_s=60).consume('left', "
        "share_group='left')"
    )
    subprocess.run(
        [sys.executable, "-c", f"import raftlog; {records}; next(records); next(records)"],
        check=True,
    )
    assert values(admin.consume("left", share_group="left", count=1)) == [b"b"]


def commit(cluster: Cluster, name: str, offset: int, leader_epoch: int) -> None:
    with closing(
        Consumer({"bootstrap.servers": cluster.bootstrap_servers, "group.id": name})
    ) as consumer:
        consumer.commit(
            offsets=[Position(name, 0, offset, leader_epoch=leader_epoch)], asynchronous=False
        )


def test_a_group_with_an_offset_beyond_the_end_starts_again_with_a_warning(
    cluster: Cluster, admin: Admin
) -> None:
    shared(cluster, admin, "beyond")
    commit(cluster, "beyond", 100, 0)
    with pytest.warns(RuntimeWarning) as warned:
        assert len(values(admin.consume("beyond", group="beyond"))) == 5
    assert [str(each.message) for each in warned] == [
        "beyond-0: the group's offset is not in the partition; continuing at the start"
    ]
    admin.produce("beyond", ["f"])
    assert values(admin.consume("beyond", group="beyond")) == [b"f"]


@pytest.mark.parametrize(("name", "offset"), [("deleted", 1), ("ahead", 100)])
def test_a_group_that_follows_skips_no_record_after_a_reset(
    cluster: Cluster, admin: Admin, name: str, offset: int
) -> None:
    shared(cluster, admin, name)
    commit(cluster, name, offset, -1)
    admin.delete_records(name, before_offset=3)
    following = Reader(
        Session(cluster.bootstrap_servers), [name], events=Events(), group=name, earliest=False
    )
    with closing(following), closing(following.records(Selection(follow=True))) as records:
        following.subscribe()
        with pytest.warns(RuntimeWarning, match="continuing at the start"):
            assert [next(records).offset for _ in range(2)] == [3, 4]


def test_a_start_at_another_offset_causes_a_warning(cluster: Cluster, admin: Admin) -> None:
    shared(cluster, admin, "moved")
    admin.delete_records("moved", before_offset=3)
    with pytest.warns(RuntimeWarning, match="offset 1 was deleted in moved-0; .* offset 3"):
        assert len(values(admin.consume("moved", offset=1))) == 2
    with pytest.warns(RuntimeWarning, match="offset 9 is beyond the end in moved-0; .* offset 5"):
        admin.consume("moved", offset=9, follow=True).close()


def test_a_group_that_follows_continues_where_its_log_was_cut(
    cluster: Cluster, admin: Admin
) -> None:
    shared(cluster, admin, "cut")
    commit(cluster, "cut", 100, 0)
    warnings: list[str] = []

    class Warned(Events):
        def warn(self, problem: str) -> None:
            warnings.append(problem)
            admin.produce("cut", ["new"])

    following = Reader(
        Session(cluster.bootstrap_servers), ["cut"], events=Warned(), group="cut", earliest=False
    )
    with closing(following), closing(following.records(Selection(follow=True))) as records:
        following.subscribe()
        assert values(records, 1) == [b"new"]
    assert warnings == ["cut-0: the group's offset is not in the partition; continuing at offset 5"]


def test_a_group_waits_for_a_slow_coordinator(
    cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership, "COMMITTED_WAIT_S_MIN", 0.05)
    shared(cluster, admin, "slow")
    with cluster.delay("OffsetFetch", seconds=0.15):
        assert len(values(admin.consume("slow", group="slow"))) == 5


def test_a_group_does_not_keep_the_offset_of_a_deleted_topic(
    cluster: Cluster, admin: Admin
) -> None:
    shared(cluster, admin, "stale")
    following = Reader(
        Session(cluster.bootstrap_servers),
        ["stale"],
        events=Events(),
        group="stale",
        following=Following(()),  # Otherwise the reader fails if it notices the missing topic.
    )
    with (
        closing(following),
        closing(following.records(Selection(follow=True, batch_max=1))) as records,
    ):
        following.subscribe()
        assert len(values(records, 5)) == 5
        admin.delete_topic("stale")
        shared(cluster, admin, "stale")
        # It is not handled, so nothing is stored for the new topic.
        assert values(records, 1) == [b"a"]
    assert len(values(admin.consume("stale", group="stale"))) == 5


def test_a_gap_is_reported_only_in_a_topic_that_is_not_compacted(cluster: Cluster) -> None:
    def append_behind_gap(topic: str) -> None:
        for node in cluster.running_nodes:
            log = node.logs.get(TopicPartition(topic, 0))
            if log is not None:
                log.append_as_follower(
                    batches.encode_batch(
                        [batches.Record(0, 0, b"k", b"v")], base_offset=5, leader_epoch=0
                    )
                )

    with Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
        for policy in ("delete", "compact"):
            cluster.create_topic(f"gap-{policy}", replicas=1, config={"cleanup.policy": policy})
            admin.produce(f"gap-{policy}", [Record("first", key="a")])
            cluster.run(partial(append_behind_gap, f"gap-{policy}"))
            admin.produce(f"gap-{policy}", [Record("last", key="z")])
        with warnings.catch_warnings(action="error", category=RuntimeWarning):
            assert [record.offset for record in admin.consume("gap-compact")] == [0, 5, 6]
        with pytest.warns(
            RuntimeWarning, match="gap-delete-0: broker .* has no records from offset 1 to 4"
        ):
            assert [record.offset for record in admin.consume("gap-delete")] == [0, 5, 6]
