"""A query with a time zone, in the middle of a change. Later releases must continue this sample.

The earlier query has counted the sales of three days. QUERY has replaced it, and was stopped after
the first day. The captured table has lost its column `amt`, and `tip` has had only nulls.
"""

from collections.abc import Iterator

import pytest

from raftlog import Admin, Record
from raftlog.clients.admin.queries.groups import commits_of
from raftlog.pipelines.jobs.query.position import position_in
from raftlog.pipelines.jobs.query.source_types import SourceTypes
from raftlog.testing import Cluster
from tests.pipelines.jobs.query.runs import COUNT, TEN_MS, Pipeline
from tests.released.stored_group import WITHOUT_COMPACTION, load_group
from tests.waiting import WAIT_S

QUERY = "select sum(coalesce(after.amount, after.amt)) n, max(tip) tip from sales"
BY_DAY = ("--window", "1d", "--time-zone", "Europe/Berlin")
STORED_ROW_COUNT = 4


@pytest.fixture
def pipeline() -> Iterator[Pipeline]:
    with (
        Cluster(1, WITHOUT_COMPACTION) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
    ):
        load_group(cluster.bootstrap_servers, admin, "changed-query-1/stored.json")
        yield Pipeline(cluster.bootstrap_servers, admin, "sales")


def test_the_change_is_finished_and_the_query_continues(pipeline: Pipeline):
    pipeline.run(QUERY, *BY_DAY)
    headers = {"raftlog.columns": '{"amount": "integer"}'}
    pipeline.send(Record({"after": {"amount": 5}, "tip": 2}, headers=headers, timestamp_ms=TEN_MS))
    pipeline.run(QUERY, *BY_DAY)
    assert pipeline.rows()[STORED_ROW_COUNT:] == [
        {"window_start": "2026-01-01T23:00:00Z", "n": 10, "tip": None},
        {"window_start": "2026-01-02T23:00:00Z", "n": 10, "tip": None},
        {"window_start": "2025-12-31T23:00:00Z", "n": 15, "tip": 2},
    ]


def test_another_change_must_keep_the_windows(pipeline: Pipeline):
    refusal = pipeline.run(COUNT, "--window", "1d", "--accept-change", status=1)
    assert "--window 86400000ms --time-zone Europe/Berlin" in refusal
    assert "the query has changed" in pipeline.run(COUNT, *BY_DAY, "--accept-change")


def test_the_metadata_of_the_types_is_read(pipeline: Pipeline):
    position = position_in(commits_of(pipeline.admin._brokers, pipeline.group), "sales")
    types = SourceTypes.of(position.facts.types)
    assert types.undecided == {("tip",)}
    # The topic had no definition of its table, so each column that an event lacked is listed.
    assert types.gone == {("after", "amt"), ("after", "amount")}
