"""With a real runner, commands return the result, and their advice is followed literally."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
from deltalake import DeltaTable

from raftlog import Admin, Record
from raftlog.clients.children.mailbox import find_mailboxes
from raftlog.clients.children.processes import raftlog_command, start_process, stop_processes
from raftlog.testing import Cluster
from tests.in_process import outcome_of, run_here
from tests.waiting import eventually


@pytest.fixture(scope="module")
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=30) as opened:
        yield opened


@pytest.fixture(scope="module")
def file(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    path = tmp_path_factory.mktemp("jobs") / "jobs.toml"
    path.write_text('[unused]\nsink = "unused"\ndelta = "unused"')
    command = raftlog_command("jobs", "run", str(path), "--timeout=30")
    runner = start_process(command, path.with_suffix(".log"))
    try:
        eventually(lambda: any(each.file == path for each in find_mailboxes()))
        yield path
    finally:
        stop_processes([runner])


def reload(file: Path, text: str, *, status: int = 0) -> str:
    file.write_text(text)
    return "".join(run_here("jobs", "reload", str(file), status=status))


def follow(printed: str, words: str) -> str:
    """Run the first printed command that has these words."""
    commands = re.findall(r"raftlog ([^`#\n]+)", printed)
    return run_here(*shlex.split(next(each for each in commands if words in each)))[0]


def numbers_in(table: Path) -> list[int]:
    return sorted(DeltaTable(table).to_pyarrow_dataset().to_table()["n"].to_pylist())


def test_a_reload_knows_the_result_of_a_query(cluster: Cluster, admin: Admin, file: Path) -> None:
    cluster.create_topic("sales", partitions=1)
    admin.produce("sales", ['{"n": 1}'])
    query = '[paid]\ninto = "paid"\nsql = "{} from sales"'
    assert "job paid is running" in reload(file, query.format("select n"))
    eventually(lambda: run_here("consume", "paid")[0])

    refusal = reload(file, query.format("selct n"), status=2)
    assert re.search(r"job paid: sql \(at line 3\): .*syntax error.* changed nothing", refusal)
    assert "unchanged: paid" in reload(file, query.format("select n"))

    stop = reload(file, query.format("select n, 2 * n as twice"))
    assert "--accept-loss" not in stop + run_here("jobs", "describe", "paid")[0]
    assert "job paid is running" in follow(stop, "--accept-change")


def test_a_table_beyond_repair_is_filled_again(cluster: Cluster, admin: Admin, file: Path) -> None:
    cluster.create_topic("orders", partitions=1)
    admin.produce("orders", [Record({"n": 1}, key="a")])
    table = file.with_name("orders")
    job = '[lake]\nsink = "orders"\ndelta = "orders"\nupsert = true\ninterval = 1'
    assert "is running" in reload(file, job)
    assert numbers_in(table) == [1]

    DeltaTable(table).alter.set_table_properties({"delta.enableDeletionVectors": "true"})
    refusal = run_here("jobs", "check", str(file), status=1)[0]
    failure = run_here("jobs", "restart", "lake", status=1)[0]
    for printed in (refusal, failure):
        assert "deletionVectors" in printed
        assert not re.search("datafusion|by itself", printed)
        assert set(re.findall(r"raftlog jobs (\w+)", printed)) == {"refill"}

    admin.produce("orders", [Record({"n": 2}, key="b")])
    assert "job lake is running" in follow(refusal, "refill")
    assert numbers_in(table) == [1, 2]
    (old,) = file.parent.glob("orders_old_*")
    assert DeltaTable(old).count() == 1

    _, warning = run_here("topics", "add-partitions", "orders", "--to", "2", status=2)
    assert "orders is read by key by job lake" in " ".join(warning.split())


def test_a_pattern_fills_only_the_broken_table_again(
    cluster: Cluster, admin: Admin, file: Path
) -> None:
    for topic in ("shop.a", "shop.b"):
        cluster.create_topic(topic, partitions=1)
        admin.produce(topic, ['{"n": 1}'])
    reload(file, '[all]\nsink = "shop.*"\ndelta = "all"\ninterval = 1')
    lake = file.with_name("all")
    for path in lake.glob("a/*.parquet"):
        path.unlink()
    failure = run_here("jobs", "restart", "all", status=1)[0]
    assert "name their topics" in run_here("jobs", "refill", "all", status=2)[1]
    cluster.create_topic("other", partitions=1)
    assert "and not other" in run_here("jobs", "refill", "all", "other", status=1)[1]

    assert "job all is running" in follow(failure, "refill")
    assert numbers_in(lake / "a") == numbers_in(lake / "b") == [1]
    assert [path.name[:6] for path in lake.glob("*_old_*")] == ["a_old_"]


def test_a_sink_continues_with_the_type_that_it_advises(
    cluster: Cluster, admin: Admin, file: Path
) -> None:
    def advice() -> list[str]:
        words = " ".join(outcome_of("jobs", "describe", "rooms")[1].split())
        return re.findall(r'("\S+") in `types` of the job.s file, and `raftlog jobs reload`', words)

    cluster.create_topic("rooms", partitions=1)
    admin.produce("rooms", ['{"n": 101}'])
    table = file.with_name("rooms")
    job = '[rooms]\nsink = "rooms"\ndelta = "rooms"\ninterval = 1\npartition-by = ["n"]'
    reload(file, job)
    eventually(lambda: numbers_in(table) == [101])

    admin.produce("rooms", ['{"n": "12B"}', '{"n": 102}'])
    eventually(advice)
    assert "job rooms is running" in reload(file, f"{job}\ntypes = {advice()[-1]}")
    eventually(lambda: numbers_in(table) == [101, 102])
