"""Jobs for the rows: a query that copies the topic `orders`, and a sink of it."""

from __future__ import annotations

import subprocess
from pathlib import Path

from deltalake import DeltaTable

from tests.waiting import eventually

from .stage import Stage

QUERY = '[copy]\ninto = "copies"\nsql = "select n from orders"\n'
SINK = '[lake]\nsink = "orders"\ndelta = "lake"\ninterval = 1\n'


def run_jobs(stage: Stage, text: str) -> subprocess.Popen[bytes]:
    file = Path(stage.cluster.directory, "jobs.toml")
    file.write_text(text)
    return stage.spawn("jobs", "run", str(file))


def run_query_once(stage: Stage) -> None:
    stage.run("sql", "select n from orders", "--into=copies", "--until-end")


def lake(stage: Stage) -> Path:
    return Path(stage.cluster.directory, "lake")


def wait_for_rows(stage: Stage, count: int) -> None:
    eventually(lambda: DeltaTable(lake(stage)).count() == count, ignoring=Exception)


def wait_for_copies(stage: Stage, count: int) -> None:
    assert len(stage.cluster.records("copies", count=count, timeout=120)) == count
