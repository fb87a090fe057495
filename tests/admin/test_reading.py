"""`Admin.consume` with highly compressed batches, and while leaders change."""

from __future__ import annotations

import tracemalloc
from itertools import islice

import pytest
from confluent_kafka import Producer

from raftlog import Admin, ClientError, NotFound
from raftlog.records import fetcher
from raftlog.testing import Cluster

LARGE_BYTES = 1_000_000


@pytest.mark.parametrize("group", [None, "readers"])
def test_one_batch_is_unpacked_at_a_time(group: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetcher, "BATCH_BYTES_MAX", 2 * LARGE_BYTES)
    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        cluster.create_topic("packed")
        settings = {"compression.type": "zstd", "message.max.bytes": 10 * LARGE_BYTES, "batch.num.messages": 1}
        producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, **settings})
        sizes = [1] * 3 + [LARGE_BYTES] * 40
        for size in (*sizes, 3 * LARGE_BYTES):
            producer.produce("packed", bytes(size))
        assert producer.flush(30) == 0
        records = admin.consume("packed", group=group)
        next(records)
        tracemalloc.start()
        try:
            assert [len(record.value or b"") for record in islice(records, len(sizes) - 1)] == sizes[1:]
            assert tracemalloc.get_traced_memory()[1] < 10 * LARGE_BYTES
        finally:
            tracemalloc.stop()
        with pytest.raises(ClientError, match=r"packed-0: the batch at offset 43 has more than 2 MB .* begin at offset 44"):
            next(records)
        assert group is None or cluster.committed(group) == {("packed", 0): 43}


def test_a_reader_follows_the_leader_without_its_bootstrap_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetcher, "DOUBT_S", 0.3)
    with Cluster(3) as cluster, Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        cluster.create_topic("moving")
        leader = cluster.leader_of("moving")
        (server,) = (one for one in cluster.bootstrap_servers.split(",") if cluster.node_at(int(one.rpartition(":")[2])) == leader)
        admin.produce("moving", ["0"])
        with Admin(server, timeout_s=30) as reader:
            records = reader.consume("moving", follow=True)
            assert next(records).value == b"0"
            cluster.stop(leader)
            admin.produce("moving", ["1"])
            assert next(records).value == b"1"
            admin.delete_topic("moving")
            with pytest.raises(NotFound, match="moving"):
                next(records)
