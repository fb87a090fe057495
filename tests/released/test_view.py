"""Version 1 of what a view of two tables stores. Later releases must continue from this sample.

The offset of `names` has the facts of the query, and that of `orders` only the mark of a table.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftlog import Admin, Record
from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.groups import Commit
from raftlog.pipelines.jobs.query.position import position_in
from raftlog.testing import Cluster
from tests.pipelines.jobs.query.runs import Pipeline
from tests.released.stored_group import WITHOUT_COMPACTION, load_group
from tests.waiting import WAIT_S

QUERY = "select name, sum(n) n from orders join names using (who) group by name"
OPTIONS = ("--latest", "orders", "--latest", "names", "--key", "name")
STORED_ROW_COUNT = 3


@pytest.fixture
def pipeline() -> Iterator[Pipeline]:
    with (
        Cluster(1, WITHOUT_COMPACTION) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
    ):
        load_group(cluster.bootstrap_servers, admin, "view-1/stored.json")
        yield Pipeline(cluster.bootstrap_servers, admin, "orders")


def test_the_view_writes_only_what_has_changed(pipeline: Pipeline):
    pipeline.send(Record({"who": "a", "n": 8}, key="4"))
    pipeline.admin.produce("names", [Record(None, key="b")])
    pipeline.run(QUERY, *OPTIONS)
    written = pipeline.read()[STORED_ROW_COUNT:]
    changes = sorted((each.key(), each.value()) for each in written)
    assert changes == [(b"Ann", b'{"name": "Ann", "n": 9}'), (b"Bob", None)]
    assert dict(written[-1].headers())["raftlog.step"] == b"2"


@pytest.mark.parametrize(("start_offset", "is_lost"), [(3, False), (4, True)])
def test_the_offset_of_the_second_table_tells_a_loss(
    pipeline: Pipeline, start_offset: int, is_lost: bool
):
    pipeline.send(*(Record({"who": "a", "n": 8}, key=key) for key in "45"))
    pipeline.admin.alter_configs("topic", "orders", configs={"cleanup.policy": "compact,delete"})
    pipeline.admin.delete_records({("orders", 0): start_offset})
    printed = pipeline.run(QUERY, *OPTIONS, status=int(is_lost))
    assert ("--accept-loss" in printed) == is_lost


def test_the_facts_of_a_captured_view_in_the_middle_of_a_step():
    metadata = (Path(__file__).with_name("partial-view-1") / "metadata.txt").read_text().strip()
    facts = position_in({TopicPartition("orders", 0): Commit(3, metadata, 0)}, "orders").facts
    assert (facts.step, facts.is_partial, facts.has_meanings) == (2, True, True)


def test_the_facts_of_a_query_that_keeps_the_digits_of_decimals():
    for sample, has_digits in (("partial-view-1", False), ("query-digits-1", True)):
        metadata = (Path(__file__).with_name(sample) / "metadata.txt").read_text().strip()
        facts = position_in({TopicPartition("orders", 0): Commit(1, metadata, 0)}, "orders").facts
        assert facts.has_digits is has_digits
