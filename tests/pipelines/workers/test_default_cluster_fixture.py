"""The fixture `raftlog_default_cluster`. A second cluster plays the developer's own."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
import time_machine

import raftlog
from raftlog.clients.connection.profiles import Profile, Profiles, write_profiles
from raftlog.pipelines.workers import skipped_waits
from raftlog.testing import Cluster
from tests.waiting import WAIT_S


@pytest.fixture
def raftlog_cluster_options() -> dict[str, Any]:
    return {"nodes": 1}


@pytest.fixture
def admins(tmp_path) -> Iterator[list[raftlog.Admin]]:
    """Clients that have found the real cluster in each way, and use it before and after a test."""
    with Cluster(1) as real:
        real.create_topic("jobs")
        servers = real.bootstrap_servers
        file = tmp_path / "app.conf"
        file.write_text(f"bootstrap.servers={servers}\n", encoding="utf-8")
        admins = [raftlog.Admin(client_config=file, timeout_s=WAIT_S)]
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("XDG_CONFIG_HOME", str(tmp_path))
            write_profiles(Profiles({"real": Profile(servers, None)}, "real"))
            admins.append(raftlog.Admin(timeout_s=WAIT_S))
            for name, value in (
                ("KAFKA_BOOTSTRAP_SERVERS", servers),
                ("RAFTLOG_CLIENT_CONFIG", file),
            ):
                patch.setenv(name, str(value))
                admins.append(raftlog.Admin(timeout_s=WAIT_S))
        for admin in admins:
            admin.produce("jobs", ["real"])
        yield admins
        for admin in admins:
            with admin:
                admin.produce("jobs", ["real"])
        assert [record.value for record in real.records("jobs")] == [b"real"] * 8


def test_clients_without_an_address_follow_it(admins, raftlog_default_cluster, tmp_path) -> None:
    raftlog_default_cluster.create_topic("jobs")
    file = tmp_path / "app.conf"
    for admin in [*admins, raftlog.Admin(client_config=file, timeout_s=WAIT_S)]:
        admin.produce("jobs", ["test"])
    jobs = []
    raftlog.work("jobs", jobs.append, group="jobs", client_config=file, until_empty=True)
    assert [job.value for job in jobs] == [b"test"] * 5
    assert "127.0.0.1:1'" in repr(raftlog.Admin("127.0.0.1:1"))


def test_an_existing_admin_follows_the_variable_to_a_test_cluster(raftlog_cluster, monkeypatch):
    raftlog_cluster.create_topic("jobs")
    with Cluster(1) as real:
        real.create_topic("jobs")
        monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", real.bootstrap_servers)
        in_kit = raftlog.Admin(timeout_s=WAIT_S)
        # With another spelling of its address, the cluster does not count as one of the kit.
        monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", ",".join([real.bootstrap_servers] * 2))
        configured = raftlog.Admin(client_config={}, timeout_s=WAIT_S)
        with raftlog.Admin(timeout_s=WAIT_S) as admin, in_kit, configured:
            admin.produce("jobs", ["real"])
            with monkeypatch.context() as test:
                test.setenv("KAFKA_BOOTSTRAP_SERVERS", raftlog_cluster.bootstrap_servers)
                asyncio.run(admin.aproduce("jobs", ["test"]))
                in_kit.produce("jobs", ["real"])
                configured.produce("jobs", ["real"])
            admin.produce("jobs", ["real"])
        assert [record.value for record in real.records("jobs")] == [b"real"] * 4
    assert [record.value for record in raftlog_cluster.records("jobs")] == [b"test"]


@pytest.mark.parametrize("ordered", [False, True])
def test_a_lasting_error_is_raised(raftlog_default_cluster: Cluster, ordered: bool) -> None:
    def handle(job: raftlog.JobRecord[str]) -> None:
        if job.data == "rejected":
            raise raftlog.Reject
        if job.data == "patient" and job.attempt <= 10:
            raise KeyError(job.data) if job.attempt == 10 else raftlog.Retry(after_s=60)
        if job.data == "broken" or job.attempt == 1:
            raise KeyError(job.data)

    raftlog_default_cluster.create_topic("jobs")
    with raftlog.Admin(timeout_s=WAIT_S) as admin:
        admin.produce("jobs", ["rejected", "flaky", "patient", "broken"])
    with pytest.raises(KeyError, match=r"broken'\nJob jobs-0@3 has failed in attempt 10"):
        raftlog.work("jobs", handle, group="g", value_type=str, ordered=ordered, until_empty=True)


def later(value: str, days: int, partition: int = 0) -> raftlog.Record:
    return raftlog.Record(value, not_before=timedelta(days=days), partition=partition)


@pytest.mark.parametrize("ordered", [False, True])
def test_jobs_run_in_the_order_of_their_times(raftlog_default_cluster, monkeypatch, ordered):
    ran = []

    def handle(job: raftlog.JobRecord[str]) -> None:
        if (job.data, job.attempt) == ("day 16", 1):
            raise raftlog.Retry(timedelta(days=15))
        ran.append(job.data)
        if job.data == "day 13":
            admin.produce("jobs", [later("day 15", 2, 1), raftlog.Record("same day", partition=3)])

    monkeypatch.setattr(skipped_waits, "PATIENCE_S", WAIT_S)
    raftlog_default_cluster.create_topic("jobs", partitions=4)
    with raftlog.Admin(timeout_s=WAIT_S) as admin:
        jobs = [later("day 14", 14), later("day 13", 13, 1), later("day 16", 1, 2)]
        admin.produce("jobs", [*jobs, later("past", -1, 3)])
        raftlog.work("jobs", handle, group="g", value_type=str, ordered=ordered, until_empty=True)
    assert ran == ["past", "day 13", "same day", "day 14", "day 15", "day 16"]


@pytest.mark.parametrize("ordered", [False, True])
def test_jobs_keep_their_order_under_a_frozen_clock(raftlog_default_cluster, monkeypatch, ordered):
    ran = []
    monkeypatch.setattr(skipped_waits, "PATIENCE_S", WAIT_S)
    raftlog_default_cluster.create_topic("jobs", partitions=3)
    with raftlog.Admin(timeout_s=WAIT_S) as admin, time_machine.travel("2020-01-01"):
        admin.produce("jobs", [later("2", 2), later("1", 1, 1), later("0", 0, 2)])
        raftlog.work("jobs", ran.append, group="g", ordered=ordered, until_empty=True)
    assert [job.value for job in ran] == [b"0", b"1", b"2"]


@pytest.mark.parametrize("ordered", [False, True])
def test_only_an_endless_chain_of_jobs_is_cut(raftlog_default_cluster, monkeypatch, ordered):
    ran = []

    def handle(job: raftlog.JobRecord[str]) -> None:
        ran.append(job.data)
        if job.data == "daily":
            admin.produce("jobs", [later("daily", 1)])

    monkeypatch.setattr(skipped_waits, "PATIENCE_S", WAIT_S)
    monkeypatch.setattr(skipped_waits, "CHAIN_LENGTH_MAX", 3)
    raftlog_default_cluster.create_topic("jobs")
    with raftlog.Admin(timeout_s=WAIT_S) as admin:
        admin.produce("jobs", ["daily", *(later("once", 10 + day) for day in range(6))])
        raftlog.work("jobs", handle, group="g", value_type=str, ordered=ordered, until_empty=True)
    assert sorted(ran) == ["daily"] * 4 + ["once"] * 6
    (letter,) = raftlog_default_cluster.records("dlq.g", count=1, timeout=WAIT_S)
    assert "schedule one another" in str(letter.headers)


def test_jobs_beyond_the_limit_of_unfinished_jobs_are_no_chain(
    raftlog_default_cluster, monkeypatch
):
    ran = []
    monkeypatch.setattr(skipped_waits, "CHAIN_LENGTH_MAX", 1)
    monkeypatch.setattr(skipped_waits, "PATIENCE_S", 0.2)
    raftlog_default_cluster.create_topic("jobs")
    with raftlog.Admin(timeout_s=WAIT_S) as admin:
        admin.alter_configs("group", "g", configs={"share.partition.max.record.locks": 100})
        admin.produce("jobs", [later("once", 1)] * 105)
    raftlog.work("jobs", ran.append, group="g", until_empty=True)
    assert len(ran) == 105


@pytest.mark.parametrize("ordered", [False, True])
def test_a_job_can_poll_for_a_much_later_one(raftlog_default_cluster, monkeypatch, ordered):
    ran = []

    def handle(job: raftlog.JobRecord[str]) -> None:
        if job.data == "ship" and not ran:
            raise raftlog.Retry(60)
        ran.append((job.data, job.attempt))

    monkeypatch.setattr(skipped_waits, "PATIENCE_S", WAIT_S)
    monkeypatch.setattr(skipped_waits, "SKIPPED_WAITS_MAX", 3)
    raftlog_default_cluster.create_topic("jobs", partitions=2)
    with raftlog.Admin(timeout_s=WAIT_S) as admin:
        admin.produce("jobs", [later("pay", 1), raftlog.Record("ship", partition=1)])
    raftlog.work("jobs", handle, group="g", value_type=str, ordered=ordered, until_empty=True)
    assert ran == [("pay", 1), ("ship", 3)]
