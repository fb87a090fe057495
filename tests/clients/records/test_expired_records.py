"""Writers notice expired records, nodes say why they delete, and `doctor` why they do not."""

from __future__ import annotations

import json
import logging
import time
import warnings
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from unittest import mock

import pytest

import raftlog
from raftlog import Admin, ClientError, RecordFile
from raftlog.clients.records.librdkafka_producer import expiry
from raftlog.clients.records.record import Record
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.waiting import WAIT_S, eventually

DAY_MS = 86_400_000


@pytest.fixture(scope="module")
def servers() -> Iterator[str]:
    with Cluster(2, settings={"log.retention.check.interval.ms": "100"}) as cluster:
        yield cluster.bootstrap_servers


@pytest.fixture
def admin(servers: str, caplog: pytest.LogCaptureFixture) -> Iterator[Admin]:
    caplog.set_level(logging.INFO, "raftlog.node.storage.deletions")
    with Admin(servers, timeout_s=WAIT_S) as opened:
        yield opened


def aged(days: int) -> Record:
    return Record(b"1", key=b"k", timestamp_ms=int(time.time() * 1000) - days * DAY_MS)


def test_seconds_for_milliseconds_leave_a_trace(
    admin: Admin, caplog: pytest.LogCaptureFixture
) -> None:
    admin.create_topic("readings", partitions=1)
    with pytest.warns(RuntimeWarning, match="already expired.*seconds instead of milliseconds"):
        admin.produce("readings", [Record(b"1", timestamp_ms=1_700_000_000)])
    eventually(lambda: "They were written only recently" in caplog.text)
    assert (
        "readings-0: deleted offsets 0 to 0, because they are older than retention.ms"
        in caplog.text
    )
    assert "with timestamps up to 1970-01-20" in caplog.text


def test_other_deletions_say_why(
    admin: Admin, servers: str, caplog: pytest.LogCaptureFixture
) -> None:
    admin.create_topic("cut", partitions=1, replication_factor=2)
    admin.produce("cut", ["a", "b", "c"])
    run_here("-b", servers, "topics", "delete-records", "cut", "--offset", "2", "--yes")
    assert (
        "cut-0: deleted offsets 0 to 1, because of a DeleteRecords request by User:" in caplog.text
    )
    assert "cut-0: deleted offsets 0 to 1, because the leader" in caplog.text
    run_here("-b", servers, "topics", "alter", "cut", "-c", "retention.bytes=0", "--yes")
    eventually(lambda: "2 to 2, because the partition is larger than retention.b" in caplog.text)


@pytest.mark.parametrize(
    ("name", "configs", "days", "request_count", "warning_count"),
    [
        ("expired", {}, 30, 1, 1),
        ("young", {}, 6, 1, 0),
        ("unstamped", {}, None, 0, 0),
        ("compacted", {"cleanup.policy": "compact"}, 30, 1, 0),
        ("restamped", {"message.timestamp.type": "LogAppendTime"}, 30, 1, 0),
    ],
)
def test_many_calls_share_a_request_and_a_warning(
    admin: Admin,
    name: str,
    configs: dict[str, str],
    days: int | None,
    request_count: int,
    warning_count: int,
) -> None:
    admin.create_topic(name, partitions=1, configs=configs)
    with (
        mock.patch.object(expiry, "config_values", wraps=expiry.config_values) as asked,
        warnings.catch_warnings(record=True, action="always", category=RuntimeWarning) as caught,
    ):
        for _ in range(3):
            admin.produce(name, ["a" if days is None else aged(days)])
    assert asked.call_count == request_count
    assert sum("expired" in str(each.message) for each in caught) == warning_count


def test_the_warning_ends_no_write(admin: Admin, caplog: pytest.LogCaptureFixture) -> None:
    admin.create_topic("strict", partitions=1)
    with warnings.catch_warnings(action="error", category=RuntimeWarning):
        assert admin.produce("strict", ["a", aged(30), "c"]).count == 3
    assert "strict have already expired" in caplog.text


def test_an_import_is_refused_until_its_advice_is_followed(admin: Admin, servers: str) -> None:
    admin.create_topic("history", partitions=1, configs={"retention.ms": -1})
    admin.create_topic("imported", partitions=1)
    admin.produce("history", [aged(0), aged(30)])
    table = raftlog.read("history", bootstrap_servers=servers)
    with pytest.raises(ClientError, match=r"record 2: .* older than the retention of imported"):
        raftlog.write("imported", table, bootstrap_servers=servers)
    assert list(admin.consume("imported")) == []

    exported, _ = run_here("-b", servers, "consume", "history", "--json", "--offset", "1")
    for topic in ("imported", "missing"):
        produce = ("-b", servers, "produce", topic, "--json-lines")
        _, errors = run_here(*produce, stdin=exported, status=1)
        assert "nothing was sent" in errors
        _, *advice = errors.split("`")[1].split()
        run_here("-b", servers, *advice)
        eventually(partial(keeps_all, admin, topic))
        run_here(*produce, stdin=exported)
        assert len(list(admin.consume(topic))) == 1


def keeps_all(admin: Admin, topic: str) -> bool:
    return admin.describe_configs("topic", topic)["retention.ms"].value == "-1"


def test_a_back_fill_is_checked_first(admin: Admin, servers: str, tmp_path: Path) -> None:
    admin.create_topic("filled", partitions=1)
    path = tmp_path / "rows.csv"
    path.write_text(f"at\n{aged(1).timestamp_ms}\n{aged(8).timestamp_ms}\n")
    produce = ("-b", servers, "produce", "filled", "--timestamp-field", "at", "--file", str(path))
    _, errors = run_here(*produce, status=1)
    assert "line 3: " in errors
    assert "leave out --timestamp-field" in errors
    with pytest.raises(ClientError, match="leave out timestamp_field"):
        admin.produce("filled", RecordFile(path, timestamp_field="at"))
    assert list(admin.consume("filled")) == []
    run_here(*produce, "--rejects", str(tmp_path / "refused"), status=1)
    assert len(list(admin.consume("filled"))) == 1


@pytest.mark.parametrize(
    ("original", "days", "status"),
    [("weekly", 30, 0), ("monthly", 8, 1), ("elsewhere", 8, 0), ("elsewhere", 15, 1)],
)
def test_a_copy_may_have_what_has_expired_in_its_original(
    admin: Admin, servers: str, original: str, days: int, status: int
) -> None:
    if original != "elsewhere":
        retention_ms = {"weekly": 7, "monthly": 30}[original] * DAY_MS
        admin.create_topic(original, partitions=1, configs={"retention.ms": retention_ms})
    line = json.dumps({"topic": original, "timestamp": aged(days).timestamp_ms, "value": "1"})
    run_here("-b", servers, "produce", f"{original}-{days}", "-J", stdin=line, status=status)


def test_jobs_warn_of_expired_records(admin: Admin, servers: str) -> None:
    admin.create_topic("events", partitions=1, configs={"retention.ms": -1})
    admin.create_topic("results", partitions=1)
    admin.produce("events", [Record({"id": 1}, timestamp_ms=aged(30).timestamp_ms)])
    query = ("sql", "select id from events", "--into", "results", "--until-end")
    assert "results have already expired" in "".join(run_here("-b", servers, *query))
    with Cluster(1) as target:
        mirror = ("mirror", "events", "--from", servers, "--to", target.bootstrap_servers)
        said = run_here(*mirror, "--topic-config", f"retention.ms={DAY_MS}", "--until-end")
    assert "events have already expired" in "".join(said)


@pytest.mark.usefixtures("built_in_defaults")
def test_a_cluster_without_settings_takes_any_back_fill() -> None:
    line = json.dumps({"timestamp": aged(3650).timestamp_ms, "value": "1"})
    with Cluster(1) as cluster:
        for _ in range(2):  # The first run creates the topic.
            run_here("-b", cluster.bootstrap_servers, "produce", "old", "-J", stdin=line)
        assert len(cluster.records("old")) == 2
