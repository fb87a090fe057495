"""A query ends wherever an interrupt arrives."""

from __future__ import annotations

import gc
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from raftlog.pipelines.tables import query_thread
from raftlog.pipelines.tables.query_thread import QueryThread
from raftlog.testing import Cluster
from tests.waiting import WAIT_S

ENDLESS = "from range(10000000000000) where range < 3000000 or hash(range) = 1"


@pytest.fixture
def no_collection() -> Iterator[None]:
    """Keep the garbage collector off.

    Python would drop an interrupt in a finalizer or a callback that it runs.
    """
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_collection")
@pytest.mark.parametrize("step", range(1, 30))
def test_an_interrupt_at_any_step_of_the_wait_ends_the_call(
    step: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(query_thread, "WAIT_S", 0.001)
    cancelled = threading.Event()
    steps = count(1)
    results: list[bool] = []

    def interrupt(_frame: Any, event: str, _argument: Any) -> None:
        # Python handles signals at these places.
        if event in ("call", "c_return") and next(steps) == step:
            raise KeyboardInterrupt

    with (
        pytest.raises(KeyboardInterrupt),
        closing(QueryThread(cancel=cancelled.set, check=lambda: None)) as thread,
    ):
        sys.setprofile(interrupt)
        thread.compute(lambda: results.append(cancelled.wait(WAIT_S)))
    assert all(results)


def test_a_call_that_forgets_its_first_interrupt_gets_another() -> None:
    cancelled = threading.Semaphore(0)
    results: list[bool] = []

    def check() -> None:
        raise KeyboardInterrupt

    with (
        pytest.raises(KeyboardInterrupt),
        closing(QueryThread(cancel=cancelled.release, check=check)) as thread,
    ):
        thread.compute(lambda: results.extend(cancelled.acquire(timeout=WAIT_S) for _ in range(3)))
    assert results == [True] * 3


def test_a_query_is_interrupted_even_if_no_call_runs() -> None:
    """DuckDB's own threads compute ahead between two batches, and closing waits for them."""
    cancelled = threading.Event()
    with closing(QueryThread(cancel=cancelled.set, check=lambda: None)) as thread:
        assert thread.compute(lambda: 1) == 1
        assert not cancelled.is_set()
    assert cancelled.is_set()


# The signal arrives in a finalizer, just after the unfinished file has appeared. Python drops an
# exception there.
DROPPING = """
import signal
from raftlog.pipelines.tables import files
from raftlog_cli.main import main

class Garbage:
    def __del__(self):
        signal.raise_signal(signal.SIGTERM)

def write(*arguments, original=files._write_parquet):
    Garbage()
    return original(*arguments)

files._write_parquet = write
main()
"""


def test_a_dropped_interrupt_ends_the_command(cluster: Cluster, tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-c",
        DROPPING,
        "-b",
        cluster.bootstrap_servers,
        "sql",
        ENDLESS,
        "--output",
        str(tmp_path / "a.parquet"),
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S)
    assert (done.returncode, list(tmp_path.iterdir())) == (130, []), done.stderr
