"""What an HTTP input notices without any request, and how it shares a topic with other tools."""

from __future__ import annotations

from collections import deque
from unittest import mock

import pytest

from raftlog import Admin, Record
from raftlog.base.protocol.acls import Operation
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.registry import records
from raftlog.ops.console.map.boxes import boxes_of
from raftlog.ops.console.map.survey import survey
from raftlog.pipelines.job_state.status import read_status
from raftlog.pipelines.jobs.http.input import HttpInput
from raftlog.pipelines.jobs.runtime.work import WorkReport
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.http.test_http_input import Client, running, serving
from tests.waiting import eventually


def error_of(served: HttpInput) -> str:
    reports: list[WorkReport] = []
    served.watch(lambda: bool(reports), reports.append)
    return reports[0].error or ""


def test_a_standby_is_not_ready_before_its_promotion(cluster: Cluster) -> None:
    run_here("topics", "create", "copy", "--config", "mirror.source=old/copy")
    client = Client("copy")
    with serving(cluster, client) as served:
        assert "mirror promote" in error_of(served)
        assert (client.health(), client.post(b"a")) == (503, 503)
        run_here("mirror", "promote", "--to", cluster.bootstrap_servers, "--force", "--yes")
        eventually(lambda: not error_of(served))
        assert (client.health(), client.post(b"a")) == (200, 200)


def test_a_later_schema_closes_only_its_topic_at_the_next_start(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.http.input.SCHEMAS_INTERVAL_S", 0)
    client = Client("later")
    key = records.encode_key(records.Key(records.SCHEMA, "later-value", 1))
    other = Client("other")
    other.port = client.port
    with (
        serving(cluster, client, topics=("later", "other")) as served,
        Admin(cluster.bootstrap_servers) as admin,
    ):
        admin.create_topic("_schemas", partitions=1)
        for is_deleted in (False, True):
            schema = records.StoredSchema("later-value", 1, 1, deleted=is_deleted)
            admin.produce("_schemas", [Record(records.encode_value(schema), key=key)])
            assert ("registered schema" in error_of(served)) != is_deleted
            assert (client.health(), client.post(b"a")) == (200, 200)
            served.prepare()
            assert client.post(b"a") == (200 if is_deleted else 503)
            assert (other.health(), other.post(b"a")) == (200, 200)


def test_hidden_limits_get_a_warning(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    def missing(_granted: int, needed: list[Operation]) -> list[str]:
        return ["DescribeConfigs"] if Operation.DESCRIBE_CONFIGS in needed else []

    with (
        mock.patch("raftlog.clients.admin.queries.rights.missing_operations", missing),
        serving(cluster, Client("hidden")) as served,
    ):
        assert not error_of(served)
    assert "acls allow USER describe-configs --topic hidden" in capsys.readouterr().out


def test_a_topic_keeps_its_owner(cluster: Cluster, brokers: Brokers) -> None:
    run_here("produce", "clicks", stdin='{"n": 1}')
    run_here("sql", "select n from clicks", "--into", "result", "--until-end")
    with running(cluster, Client("writer"), http=["result"]):
        eventually(lambda: read_status(brokers, "writer").links, ignoring=AttributeError)
        boxes = boxes_of(survey(brokers, deque(), {}))
    (topic,) = (each for each in boxes if each.type == "topic" and "result" in each.topics)
    assert topic.kind == "sql"
    assert [each.name for each in topic.inputs] == ["result", "writer"]
