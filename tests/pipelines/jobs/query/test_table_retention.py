"""A query refuses a table that retention can empty."""

from __future__ import annotations

import re
import shlex
from typing import Any

import pytest

from raftlog.clients.connection.errors import InvalidArgument
from tests.in_process import run_here
from tests.pipelines.jobs.query.runs import Pipeline, at
from tests.pipelines.jobs.query.test_views import row, table_of

WEEK = {"retention.ms": 7 * 24 * 3600 * 1000}


def follow_advice(printed: str) -> None:
    (command,) = re.findall(r"`raftlog (topics alter .*?)`", printed)
    run_here(*shlex.split(command))


def teams_of(pipeline: Pipeline, configs: dict[str, Any]) -> Pipeline:
    teams = Pipeline(pipeline.servers, pipeline.admin, f"{pipeline.source}_teams")
    teams.create(1, **configs).send(row("shop", team="sales"))
    return teams


def lookup_in(teams: Pipeline) -> str:
    return f"select team from {{topic}} c left join {teams.source} t on c.page = t._key"


@pytest.mark.parametrize(
    "configs",
    [WEEK, {"retention.bytes": 2**30}, WEEK | {"cleanup.policy": "compact,delete"}],
    ids=["time", "size", "compacted"],
)
def test_a_lookup_runs_once_its_table_keeps_its_rows(
    pipeline: Pipeline, configs: dict[str, Any]
) -> None:
    teams = teams_of(pipeline, configs)
    pipeline.send(at(0, page="shop"))
    command = lookup_in(teams), "--latest", teams.source
    follow_advice(pipeline.run(*command, status=2))
    pipeline.run(*command)
    assert pipeline.rows() == [{"team": "sales"}]


def test_a_retention_that_is_chosen_later_stops_the_lookup(pipeline: Pipeline) -> None:
    teams = teams_of(pipeline, {})
    pipeline.send(at(0, page="shop"))
    has_expired = False

    def expire_once() -> bool:
        nonlocal has_expired
        if not has_expired and pipeline.has_caught_up():
            has_expired = True
            pipeline.admin.alter_configs("topic", teams.source, configs=WEEK)
            pipeline.admin.delete_records({(teams.source, 0): 1})
            pipeline.send(at(1, page="shop"))
        return False

    with pytest.raises(InvalidArgument, match=r"retention\.ms=-1"):
        pipeline.follow(lookup_in(teams), expire_once, latest=(teams.source,))
    assert {"team": None} not in pipeline.rows()


def test_a_view_needs_a_target_that_keeps_its_rows(pipeline: Pipeline) -> None:
    pipeline.admin.create_topic(pipeline.target, partitions=1, configs=WEEK)
    pipeline.send(row("a", n=1))
    command = "select sum(n) n from {topic}", "--latest", pipeline.source
    follow_advice(pipeline.run(*command, status=2))
    pipeline.run(*command)
    assert table_of(pipeline) == {(1,)}
