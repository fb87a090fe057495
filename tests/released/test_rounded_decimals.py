"""A target that 0.6.0 has written with rounded decimals keeps its keys until --accept-change."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftlog import Admin, Record
from raftlog.testing import Cluster
from tests.pipelines.jobs.query.runs import Pipeline
from tests.released.releases import python_of
from tests.released.stored_group import WITHOUT_COMPACTION
from tests.waiting import WAIT_S

pytestmark = pytest.mark.long

QUERY = "select coalesce(price, total) k, n from orders"
TYPES = ("--types", "price=decimal(38,4)", "--types", "total=decimal(38,2)")


@pytest.fixture
def pipeline() -> Iterator[Pipeline]:
    with (
        Cluster(1, WITHOUT_COMPACTION) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
    ):
        yield Pipeline(cluster.bootstrap_servers, admin, "orders").create(1)


@pytest.mark.parametrize("table", [("--latest", "orders"), ()], ids=["view", "stream"])
def test_the_keys_stay_until_the_change_is_accepted(
    pipeline: Pipeline, table: tuple[str, ...], tmp_path: Path
) -> None:
    options = (*TYPES, *table, "--key", "k")

    def send(n: int) -> None:
        pipeline.send(Record({"price": "0.0149", "total": "5.55", "n": n}, key="1"))

    def last_row() -> tuple[bytes, int]:
        last = [each for each in pipeline.read() if each.value()][-1]
        return last.key(), json.loads(last.value())["n"]

    send(1)
    release = [python_of("2c63935d", tmp_path), "-m", "raftlog_cli"]
    words = [*pipeline.arguments(QUERY, *options), "--until-end"]
    subprocess.run([*release, *words], cwd=tmp_path, check=True)
    assert last_row() == (b"0.01", 1)

    send(2)
    assert "rounds decimals" in (printed := pipeline.run(QUERY, *options, status=2))
    assert "--accept-change" in printed
    assert last_row() == (b"0.01", 1)

    for n, more in ((3, ["--accept-change"]), (4, [])):
        send(n)
        assert "rounds decimals" not in pipeline.run(QUERY, *options, *more)
        assert last_row() == (b"0.0149", n)
