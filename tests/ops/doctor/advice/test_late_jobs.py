"""Jobs that do not run, while their source deletes what they have not read."""

from __future__ import annotations

import pytest

from raftlog import Record
from raftlog.pipelines.job_state.gaps import note_gap
from raftlog.pipelines.job_state.links import Link

from .jobs import lake, run_query_once, wait_for_copies
from .stage import Stage
from .table import row

pytestmark = pytest.mark.long

DAY_S = 86_400
RETIRING = ["jobs remove", "groups delete"]


def end_a_query(stage: Stage, *options: str) -> None:
    stage.start()
    stage.topic("orders", 2, "-p", "1", *options)
    run_query_once(stage)


def fall_behind(stage: Stage, age_days: float) -> None:
    end_a_query(stage)
    stage.produce("orders", 3, age_s=age_days * DAY_S)
    stage.admin.delete_records("orders", before_offset=2)
    stage.run("topics", "alter", "orders", "--config", "retention.ms=7d")


@row("retention-near")
def test_retention_is_near(stage: Stage) -> None:
    fall_behind(stage, 6.9)
    stage.follow(without=RETIRING)


@row("retention-reached")
def test_retention_is_long_overdue(stage: Stage) -> None:
    fall_behind(stage, 30)
    stage.follow(without=RETIRING)
    run_query_once(stage)
    wait_for_copies(stage, 5)


@row("size-limit-near")
def test_the_size_limit_is_near(stage: Stage) -> None:
    end_a_query(stage, "--config", "retention.bytes=2200000", "--config", "segment.bytes=1048576")
    stage.admin.produce("orders", [{"n": 1, "text": "x" * 100_000}] * 20, compression="none")
    stage.follow(without=RETIRING)


@row("deletes-expire")
def test_compaction_will_drop_unread_deletes(stage: Stage) -> None:
    stage.start()
    configs = {"cleanup.policy": "compact", "delete.retention.ms": 1}
    stage.admin.create_topic("orders", partitions=1, configs=configs)
    stage.admin.produce("orders", [Record({"n": 1}, key="a")])
    stage.run("sink", "orders", "--delta", str(lake(stage)), "--upsert", "--until-end")
    stage.admin.produce("orders", [Record(None, key="a")])
    stage.follow(loses=["offsets sink-*"])


@row("position-lost")
def test_a_job_that_has_lost_its_position_is_retired(stage: Stage) -> None:
    end_a_query(stage)
    stage.produce("orders", 3)
    stage.admin.delete_records("orders", before_offset=4)
    stage.follow(loses=["offsets sql-copies"])
    assert not stage.admin.list_groups()
    assert {each.name for each in stage.admin.list_topics()} <= {
        "orders",
        "copies",
        "copies_errors",
    }


@row("loss-accepted")
def test_the_loss_of_a_job_that_is_gone(stage: Stage) -> None:
    end_a_query(stage)
    note_gap(stage.admin._brokers, Link("orders", "copies", "sql-copies"), "a", warn=pytest.fail)
    for job in stage.admin.list_jobs():
        stage.run("jobs", "remove", job.name)
    stage.follow(loses=["records _gaps.*"])
