"""A user who may not read the topic `_schemas` or a capture's definitions, or add partitions."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest

import raftlog
from raftlog import Admin, ClientError, NotAuthorized, Record
from raftlog.pipelines.jobs.query.checks import problems_of
from raftlog.pipelines.jobs.query.options import Options
from raftlog.pipelines.tables.client import TableClient
from raftlog.testing import Cluster
from tests.pipelines.tables.envelopes import change
from tests.pipelines.tables.test_commands import run
from tests.pipelines.tables.test_read import avro_file, read, write
from tests.waiting import catch_up

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")
ROWS = pa.table({"n": [1]})
ADVICE = "_schemas.*raftlog acls allow"


@pytest.fixture(scope="module", params=["all", "read"], autouse=True)
def admin(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Admin]:
    """The user may not even see `_schemas`, or may only not read it."""
    settings = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": "true",
    }
    with (
        Cluster(1, settings) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=30) as opened,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("KAFKA_BOOTSTRAP_SERVERS", cluster.bootstrap_servers)
        patch.delenv("RAFTLOG_CLIENT_CONFIG", raising=False)
        for name in ("avro", "plain", "empty", "blind", "deleted"):
            cluster.create_topic(name, partitions=1)
        for name in ("avro", "plain", "blind"):
            opened.produce(name, ['{"n": 0}'])
        opened.produce("deleted", [Record(None, key="k")])
        write(
            "avro",
            ROWS,
            registry="local",
            schema=avro_file(tmp_path_factory.mktemp("schema"), n="int"),
        )
        opened.create_acls("*", operations="all", topics=["_schemas", "blind"])
        opened.create_acls("*", operations=request.param, topics="_schemas", permission="deny")
        opened.create_acls("*", operations="read", topics="blind", permission="deny")
        catch_up(cluster)
        yield opened


def test_no_json_is_written_among_records_with_a_schema() -> None:
    with pytest.raises(NotAuthorized, match=ADVICE):
        write("avro", ROWS)
    with pytest.raises(ClientError, match=ADVICE):
        read("avro", registry="local")
    with pytest.warns(RuntimeWarning, match=ADVICE):
        raftlog.read("avro", timeout_s=30).close()


def test_plain_json_needs_no_right_on_the_schemas() -> None:
    assert write("plain", ROWS) == 1
    assert read("plain")["n"].to_pylist() == [0, 1]
    assert len(read("empty")) == 0
    for topic in ("empty", "blind"):
        with pytest.warns(RuntimeWarning, match=f"may have one.*{ADVICE}"):
            assert write(topic, ROWS) == 1
    assert write("blind", ROWS, registry="none") == 1


def test_mirroring_needs_no_right_to_add_partitions(admin: Admin) -> None:
    admin.create_acls("*", operations="all", topics="copy")
    admin.create_acls("*", operations="alter", topics="copy", permission="deny")
    rows = pa.table({"n": [1, 2], "_key": ["a", "b"], "_partition": [0, 7]})
    with pytest.warns(RuntimeWarning, match="the keys choose the partitions of all rows"):
        assert write("copy", rows, create=True, registry="none") == 2


def test_the_sink_stops_only_at_records_with_a_schema(tmp_path: Path) -> None:
    assert (
        "_schemas" in run("sink", "avro", "--delta", tmp_path / "avro", "--until-end", status=1)[1]
    )
    for topic in ("plain", "deleted"):
        run("sink", topic, "--delta", tmp_path / topic, "--until-end")


def test_a_copy_warns_if_it_may_not_read_the_definitions(admin: Admin, tmp_path: Path) -> None:
    admin.create_acls("*", operations="all", topics="shop._definitions", permission="deny")
    records = {"captured": change("c", 1), "debezium": change("c", 1, columns=None)}
    for table, record in records.items():
        topic = f"shop.public.{table}"
        admin.create_topic(topic, partitions=1, configs={"retention.ms": -1})
        admin.produce(topic, [record])
        _, notes = run("sink", topic, "--delta", tmp_path / table, "--upsert", "--until-end")
        assert ("without READ on shop._definitions" in notes) == (table == "captured")
        view = f'select count(*) n from "{topic}"', "--latest-rows", topic, "--into", table
        _, notes = run("sql", *view, "--until-end")
        assert ("without READ on shop._definitions" in notes) == (table == "captured")


def test_the_missing_rights_of_a_lookup_are_named(admin: Admin) -> None:
    admin.create_topic("teams", partitions=1, configs={"retention.ms": -1})
    admin.produce("teams", ['{"n": 0, "team": "sales"}'])
    admin.create_acls("other", operations="read", topics="teams")
    query = "select team from plain join teams using (n)"
    follow = "sql", query, "--latest", "teams", "--follow", "--until-end"
    assert "that you may see" in " ".join(run(*follow, status=2)[1].split())
    admin.create_acls("*", operations="read", topics="teams")
    assert "sales" in run(*follow)[0]
    with TableClient(os.environ["KAFKA_BOOTSTRAP_SERVERS"], timeout_s=30) as client:
        (problem,) = problems_of(client, Options(text=query, target="out", latest=("teams",)))
    assert "DESCRIBE_CONFIGS on the topic plain and teams" in problem
