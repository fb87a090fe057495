"""README's examples work one after the other, on the cluster that README starts.

test_readme.py tests the installation, and test_manual.py the example of a test.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from clusters.postgres_server import PostgresServer, installations

from raftlog.ops.local.ports import free_ports
from tests.in_process import outcome_of, run_here
from tests.manual_pages import ROOT, typed_lines
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.failover, pytest.mark.long]


class Reader:
    """Types the lines of a page in their order. Each call names a part of the next line."""

    def __init__(self, page: str) -> None:
        self.lines = [
            line
            for line in typed_lines(page)
            if re.search(r"(^|\| )(raftlog|curl) ", line)
            if "billing.py" not in line  # test_planted_bugs.py runs it, with the guide's program.
        ]

    def _next(self, part: str) -> str:
        assert part in self.lines[0]
        return self.lines.pop(0)

    def run(self, part: str) -> None:
        line = self._next(part)
        if not line.startswith("raftlog "):
            subprocess.run(line, shell=True, check=True, timeout=WAIT_S)
        else:
            run_here(*shlex.split(line, comments=True)[1:])

    @contextmanager
    def running(self, part: str) -> Iterator[None]:
        """Run a line in another terminal, and press Ctrl-C at the end."""
        words = shlex.split(self._next(part), comments=True)
        with subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
            try:
                if words[1] == "up":
                    assert any(b"bootstrap servers:" in line for line in process.stdout)
                elif words[1] == "http":
                    assert any(b"writing to" in line for line in process.stdout)
                yield
                assert process.poll() is None
            finally:
                process.send_signal(signal.SIGINT)
                process.communicate(timeout=WAIT_S)


def wait_for(text: str, *arguments: str) -> None:
    eventually(lambda: text in outcome_of(*arguments)[1], f"{text} from {arguments}")


@pytest.fixture
def database_url() -> Iterator[str]:
    with PostgresServer(max(installations())) as server:
        server.create_database("shop")
        with server.connect("shop") as database:
            database.execute("create table items (id int primary key, name text)")
            database.execute("insert into items values (1, 'tea')")
        yield server.url("shop")


@pytest.mark.usefixtures("few_partitions")
def test_each_line(database_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first, *_, http_port = free_ports(13)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", f"127.0.0.1:{first}")
    page = (ROOT / "README.md").read_text(encoding="utf-8")
    page = page.replace("8082", str(http_port))
    page = page.replace("scripts/up", f"raftlog up --base-port {first} --no-console")
    reader = Reader(page.replace("postgresql://cdc@db/shop", database_url))

    with reader.running("raftlog up"):
        for part in ("produce", "consume"):
            reader.run(part)
        with reader.running("raftlog http"):
            reader.run("curl")
        with reader.running("--into sales"):
            wait_for("pot", "consume", "sales")
        with reader.running("capture"), reader.running("sink"):
            eventually(lambda: list(Path("lake/items").rglob("*.parquet")), "the copy")
    assert reader.lines == []
