"""The forms of arguments and results that make `Admin` convenient in Python."""

from __future__ import annotations

import pickle
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from raftlog import Admin, ClientError, InvalidArgument, Record, RecordFile
from raftlog.testing import Cluster
from raftlog.types import ByPartition, ConsumedRecord

HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def admin() -> Iterator[Admin]:
    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers, timeout_s=30) as opened:
        opened.create_topic("empty", partitions=1)
        yield opened


def test_a_timedelta_means_that_long_ago(admin: Admin) -> None:
    now_ms = time.time_ns() // 1_000_000
    admin.create_topic("times", partitions=1)
    admin.produce("times", [Record("old", timestamp_ms=now_ms - 2 * HOUR_MS), "new"])
    hour = timedelta(hours=1)
    assert [record.value for record in admin.consume("times", since=hour)] == [b"new"]
    assert [record.value for record in admin.consume("times", until=hour)] == [b"old"]
    assert len(list(admin.consume("times", since=timedelta.max))) == 2
    assert admin.find_offsets("times", at=hour)["times", 0].offset == 1
    with pytest.raises(InvalidArgument, match="since is a negative timedelta"):
        admin.consume("times", since=-hour)


def test_a_dict_is_sent_as_json(admin: Admin) -> None:
    admin.create_topic("dicts", partitions=1)
    admin.produce("dicts", [{"item": "Käse"}, Record({"n": 2}, key="anna")])
    assert [(record.key, record.value) for record in admin.consume("dicts")] == [
        (None, '{"item": "Käse"}'.encode()),
        (b"anna", b'{"n": 2}'),
    ]


def test_a_consumed_record_equals_a_record_with_its_fields(admin: Admin) -> None:
    admin.create_topic("equal", partitions=1)
    admin.produce("equal", ["v"])
    (found,) = admin.consume("equal")
    same = Record("v", timestamp_ms=found.timestamp_ms, topic="equal", partition=0, offset=0)
    assert isinstance(found, ConsumedRecord)
    assert found == same
    assert same == found
    assert found != Record("v")
    assert hash(found) == hash(same)
    assert pickle.loads(pickle.dumps(found)) == found
    with pytest.raises(AttributeError):
        found.note = "it would make the records differ"


def test_results_by_partition_are_dicts(admin: Admin) -> None:
    offsets = admin.describe_offsets("empty")
    assert isinstance(offsets, ByPartition)
    assert offsets["empty", 0].end_offset == 0
    assert offsets.get(("empty", 1)) is None
    assert repr(offsets) == repr(dict(offsets))


def test_the_repr_names_the_cluster_and_no_password(admin: Admin) -> None:
    login = {
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "PLAIN",
        "sasl.username": "anna",
        "sasl.password": "secret",
    }
    unused = Admin("127.0.0.1:1", client_config=login, timeout_s=5)  # It never connects.
    assert repr(unused) == "Admin('127.0.0.1:1', timeout_s=5)"


@pytest.mark.parametrize(
    ("content", "fields", "message"),
    [
        pytest.param("a,b\n1\n", {"format": "csv"}, "add short_rows", id="short row"),
        pytest.param("a,a\n", {"format": "csv"}, "add header_line 1 columns", id="same names"),
        pytest.param("a,b;c\n", {"format": "csv"}, "choose with delimiter", id="two delimiters"),
        pytest.param("", {"delimiter": ";"}, 'need format="csv"', id="no table"),
        pytest.param(
            '{"x": 1}\n', {"format": "json-lines"}, 'without format="json-lines"', id="no record"
        ),
        pytest.param(
            "a,b\n",
            {"format": "csv", "key_field": "x --key"},
            "no column 'x --key'",
            id="the user's own text stays",
        ),
    ],
)
def test_errors_name_the_fields_of_a_record_file(
    admin: Admin, tmp_path: Path, content: str, fields: dict[str, Any], message: str
) -> None:
    path = tmp_path / "input"
    path.write_text(content, encoding="utf-8")
    with pytest.raises(ClientError, match=message):
        admin.produce("empty", RecordFile(path, **fields))
