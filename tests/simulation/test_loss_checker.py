"""Tests the checker of the operator's runs with disks that are made by hand."""

from __future__ import annotations

import ast
import uuid
from pathlib import Path

import pytest

from raftlog.base.protocol.batches import Record, encode_batch
from tests.simulation.cluster.disks import CaselessMounts, Disk
from tests.simulation.cluster.operating import losses, segments
from tests.simulation.cluster.operating.losses import Losses, Place
from tests.simulation.cluster.operating.segments import Stored, content_of

ORDERS = Place("orders", 0, uuid.UUID(int=1))
LOG = f"orders-0/{0:020}.log"
ASIDE = f"aside+orders-0.{'0' * 32}-stray/{0:020}.log"


def batches(*offsets: int) -> bytes:
    """Return one batch for each offset. Its value is the offset."""
    return b"".join(
        offset.to_bytes(8, "big") + encode_batch([Record(0, 1, b"key", b"%d" % offset)])[8:]
        for offset in offsets
    )


class Cluster:
    """Two replicas with the acknowledged records 0, 1 and 2, and a third node without a replica."""

    def __init__(self) -> None:
        self.disks = {1: {LOG: batches(0, 1, 2)}, 2: {LOG: batches(0, 1, 2)}, 3: {}}
        self.objects = {}
        self.losses = Losses(
            lambda: [(node_id, content_of(files)) for node_id, files in self.disks.items()],
            lambda *_: (1, 2),
            lambda: self.objects,
        )
        self.losses.acknowledged = {self.losses.new_value(ORDERS): offset for offset in range(3)}

    def problems(self, *readable: int, clean: bool = False) -> list[str]:
        return self.losses.check(
            {ORDERS: [Stored(offset, b"%d" % offset) for offset in readable]},
            are_elections_clean=clean,
        )


@pytest.mark.parametrize("module", [losses, segments])
def test_the_checker_imports_nothing_of_the_product(module: object) -> None:
    nodes = ast.walk(ast.parse(Path(module.__file__).read_text()))
    assert not [
        node
        for node in nodes
        if isinstance(node, ast.Import | ast.ImportFrom) and "raftlog" in ast.unparse(node)
    ]


def test_a_log_ends_at_its_first_damaged_or_missing_batch() -> None:
    damaged = bytearray(batches(0, 1, 2))
    damaged[len(batches(0, 1)) - 2] ^= 1
    assert content_of({LOG: bytes(damaged)}).logs == {("orders", 0): {b"0"}}
    assert content_of({LOG: batches(0, 1)[:-1], f"orders-0/{2:020}.log": batches(2)}).logs == {
        ("orders", 0): {b"0"}
    }
    assert content_of({LOG: batches(0, 1), f"orders-0/{2:020}.log": batches(2)}).logs == {
        ("orders", 0): {b"0", b"1", b"2"}
    }


def test_the_records_in_a_journal_count() -> None:
    sample = Path(__file__).parents[1] / "released/log-journal-1"
    files = {path.relative_to(sample).as_posix(): path.read_bytes() for path in sample.glob("*/*")}
    assert list(map(len, content_of(files).logs.values())) == [8, 8]


def test_a_record_that_no_fault_destroyed_is_lost() -> None:
    cluster = Cluster()
    assert cluster.problems(0, 1, 2) == []
    with cluster.losses.destroying():
        cluster.disks[1] = {}
    cluster.disks[2] = {LOG: batches(0)}  # The product truncates the last copy.
    with cluster.losses.destroying():
        cluster.disks[2] = {}
    assert cluster.problems() == ["record lost: 2 of orders-0, at offsets 1 to 2"]


def test_a_copy_on_a_former_replica_does_not_count() -> None:
    cluster = Cluster()
    cluster.disks[3] = {LOG: batches(0, 1, 2)}
    with cluster.losses.destroying():
        cluster.disks[1] = cluster.disks[2] = {}
    assert cluster.problems() == []


def test_a_power_loss_is_no_excuse_in_a_durable_cluster() -> None:
    cluster = Cluster()
    with cluster.losses.destroying(only_unsynced=True):
        cluster.disks[1] = cluster.disks[2] = {LOG: batches(0, 1)}
    assert cluster.problems(0, 1) == ["record lost: 1 of orders-0, at offsets 2 to 2"]


def test_records_may_be_set_aside_only_after_a_requested_unclean_election() -> None:
    cluster = Cluster()
    cluster.disks[1] = {LOG: batches(0), ASIDE: batches(1, 2)}
    assert cluster.problems(0) == ["unreadable without consent: 2 of orders-0, at offsets 1 to 2"]
    cluster.losses.consents.add(ORDERS)
    assert cluster.problems(0) == []
    assert cluster.problems(0, clean=True) == [
        f"set aside after clean elections: 2 records in {ASIDE} of node 1"
    ]


def test_a_record_must_stay_set_aside_if_faults_destroy_all_replicas() -> None:
    cluster = Cluster()
    cluster.disks[3] = {ASIDE: batches(0, 1)}
    with cluster.losses.destroying():
        cluster.disks[1] = cluster.disks[2] = {}
    assert cluster.problems() == []
    cluster.disks[3] = {}
    assert cluster.problems() == ["record lost: 2 of orders-0, at offsets 0 to 1"]


def test_a_request_excuses_only_what_it_names() -> None:
    cluster = Cluster()
    cluster.losses.deleted_below[ORDERS] = 2
    assert cluster.problems() == ["record lost: 1 of orders-0, at offsets 2 to 2"]
    cluster.losses.deleted_topics.add(ORDERS.topic_id)
    assert cluster.problems() == []


def test_a_record_of_another_partition_is_foreign() -> None:
    cluster = Cluster()
    cluster.losses.new_value(ORDERS._replace(topic="Orders"))
    assert cluster.problems(0, 1, 2, 3) == ["foreign record: 1 of orders-0, at offsets 3 to 3"]


def test_a_disk_that_ignores_case_keeps_the_first_spelling() -> None:
    files = CaselessMounts()
    files.replace("/a/orders-0/file", b"tea")
    assert files.read("/a/Orders-0/file") == b"tea"
    disk = files.exchange("/a", Disk())
    assert not files.exists("/a/orders-0")
    files.replace("/a/Orders-0/file", b"coffee")
    assert files.list("/a") == ["Orders-0"]
    files.exchange("/a", disk)
    assert files.list("/a") == ["orders-0"]
    assert files.read("/a/ORDERS-0/file") == b"tea"


@pytest.mark.parametrize("is_archived", [False, True])
def test_a_replica_stands_only_for_records_that_the_archive_has(is_archived: bool) -> None:
    cluster = Cluster()
    cluster.losses.are_tiered = True
    cluster.disks[2] = {f"orders-0/{3:020}.log": b""}
    cluster.objects["first.log"] = batches(0, 1, 2) if is_archived else batches(0, 1)
    with cluster.losses.destroying():
        cluster.disks[1] = {}
    assert cluster.losses.destroyed == (set() if is_archived else {b"2"})
