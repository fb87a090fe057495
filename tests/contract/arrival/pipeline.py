"""One whole pipeline: its processes, its sources and its outputs.

table orders    -> capture `shop` -> PostgreSQL sink `replica`    jobs of two files
topic readings  -> mirror `uplink`, through a link, to a centre   a job of a file
HTTP requests   -> input `web`                                    a job of a file
topic sales     -> query `priced` -> Delta sink `lake`            plain commands
topic mails     -> worker `mail`
"""

from __future__ import annotations

import itertools
import json
import signal
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest import mock
from urllib.error import HTTPError
from urllib.request import urlopen

import psutil
from clusters.postgres_server import PostgresServer
from ordinary_year.sites.link import Link
from raftlog_cli.main import run

from raftlog import Record
from raftlog.ops.local.ports import free_ports
from raftlog.testing import Cluster
from tests.contract import programs
from tests.contract.processes import Process, Program
from tests.contract.world import SETTINGS, Site
from tests.pipelines.jobs.capture.databases import Database
from tests.pipelines.tables.lakes import Lake
from tests.waiting import WAIT_S

from .patches import LIMITS, run_patched

# Each step, as findings name it, with the step before it.
STEPS: Final[Mapping[str, str | None]] = {
    "job shop": None,
    "job replica": "job shop",
    "job uplink": None,
    "job web": None,
    "job priced": None,
    "job lake": "job priced",
    "group mail": None,
}
TOPICS: Final = ("readings", "sales", "mails")
MARK_COUNT: Final = 30  # A field counts as missing only after a series of records.
AMOUNT: Final = 7
TOKEN: Final = "sesame"
INTERVAL_S: Final = 1
SHORT_SESSIONS: Final = {
    "group.share.min.session.timeout.ms": 6000,
    "group.share.session.timeout.ms": 6000,
}
# The brokers measure the delay of queues, and run in the process of pytest.
BROKER_LIMITS: Final = (
    ("raftlog.base.lateness", "LATE_AFTER_S"),
    ("raftlog.base.lateness", "GROWING_S"),
    ("raftlog.base.lateness", "DELAY_LOOK_S"),
    ("raftlog.node.broker.sharing.leader", "DELAY_LOOK_S"),
)

JOBS: Final = """
[shop]
capture = "{shop}"
tables = ["public.orders"]
prefix = "shop"

[web]
http = "clicks"
port = {http_port}
secret-file = "token"

[uplink]
mirror = "readings"
from = "{site}"
to = "{centre}"
interval = {interval_s}
"""
# This job has its own file, because its process takes long to start.
COPIES: Final = """
[replica]
sink = "shop.public.orders"
postgres = "{copies}"
upsert = true
interval = {interval_s}
"""


def usual_value(mark: int) -> str:
    return json.dumps({"id": mark, "amount": AMOUNT})


class Pipeline:
    """A mark is the id of one record in each source."""

    def __init__(self, stack: ExitStack, directory: Path, postgres_version: int) -> None:
        self.directory = directory
        self.switch = directory / "muted"
        self.lake = directory / "tables" / "lake"
        self.sales_value: Callable[[int], str] = usual_value
        self.click_value: Callable[[int], str] = usual_value
        self.record_age = timedelta(0)
        self.resting: set[str] = set()  # The steps that were paused or ended on purpose.
        self.token_file = directory / "token"
        self.token_file.write_text(TOKEN, encoding="utf-8")
        self._unsent_clicks: list[str] = []
        self.click_token = TOKEN
        self._mailed = directory / "mailed"
        self.slow_mail_switch = self._mailed.with_suffix(programs.SLOW_SUFFIX)
        self._first_marks = itertools.count(100, MARK_COUNT)
        self._processes: dict[str, Process] = {}
        self._open_databases(stack, postgres_version)
        self._open_clusters(stack)
        (self._http_port,) = free_ports(1)
        self._programs = self._declare_programs()
        stack.callback(self._kill_all)

    def _open_databases(self, stack: ExitStack, version: int) -> None:
        server = stack.enter_context(PostgresServer(version, {"max_slot_wal_keep_size": "1GB"}))
        server.create_database("shop")
        server.create_database("copies")
        self.shop = Database(server, "shop")
        self.copies = Database(server, "copies")
        self.shop.run(
            "create role capturer login superuser",
            "create table orders (id int primary key, amount int)",
        )
        self.copies.run("create role copier login", "grant all on schema public to copier")

    def _open_clusters(self, stack: ExitStack) -> None:
        for module, name in BROKER_LIMITS:
            stack.enter_context(mock.patch(f"{module}.{name}", LIMITS[name]))
        self.site = Site(stack, Cluster(1, SETTINGS | SHORT_SESSIONS))
        for topic in TOPICS:
            self.site.admin.create_topic(topic)
        (port,) = free_ports(1)
        behind_link = {"advertised.listeners": f"PLAINTEXT://127.0.0.1:{port}"}
        self._centre = stack.enter_context(Cluster(1, SETTINGS | behind_link))
        far_port = int(self._centre.bootstrap_servers.rpartition(":")[2])
        self.link = stack.enter_context(closing(Link(port=port, far_port=far_port)))

    def _declare_programs(self) -> dict[str, Program]:
        servers = self.site.servers
        query = {"sql": "select id, amount from sales", "into": "priced"}
        sink = {"sink": "priced", "delta": str(self.lake), "interval": str(INTERVAL_S)}
        declared: dict[str, Program] = {
            "priced": partial(programs.command, "priced", query, servers),
            "lake": partial(programs.command, "lake", sink, servers),
            "mail": partial(programs.worker, "mail", "mails", servers, self._mailed),
        }
        values = {
            "shop": self.shop.server.url("shop", "capturer"),
            "copies": self.copies.server.url("copies", "copier"),
            "site": servers,
            "http_port": self._http_port,
            "centre": self.link.address,
            "interval_s": INTERVAL_S,
        }
        for name, text in (("jobs.toml", JOBS), ("copies.toml", COPIES)):
            file = self.directory / name
            file.write_text(text.format(**values), encoding="utf-8")
            declared[name] = partial(run, ["jobs", "run", str(file), "-b", servers])
        return declared

    # --- processes ---

    def start_all(self) -> set[int]:
        """Start each step when its source has records. Return the marks of those."""
        marks = self.send()
        for name in ("jobs.toml", "priced", "mail"):
            self.start(name)
        for topic, name in (("priced", "lake"), ("shop.public.orders", "copies.toml")):
            self.site.cluster.records(topic, count=MARK_COUNT, timeout=WAIT_S / 2)
            self.start(name)
        return marks

    def start(self, name: str, program: Program | None = None) -> Process:
        """Start one of the pipeline's programs, or another one."""
        if name not in self._processes:
            self._processes[name] = Process()
        patched = partial(run_patched, program or self._programs[name], self.switch)
        self._processes[name].start(patched, self.directory / f"{name}.log")
        return self._processes[name]

    def stop(self, name: str) -> None:
        self._processes[name].stop()

    def press_ctrl_c(self, name: str) -> None:
        self.process_of(name).send_signal(signal.SIGINT)
        self._processes[name].wait()

    def restart(self, name: str) -> None:
        self.stop(name)
        self.start(name)

    def kill(self, name: str) -> None:
        """Kill a program and its children."""
        children = []
        with suppress(psutil.NoSuchProcess):
            children = self.process_of(name).children()
        self._processes.pop(name).kill()
        for child in children:
            with suppress(psutil.NoSuchProcess):
                child.kill()

    def _kill_all(self) -> None:
        for name in list(self._processes):
            self.kill(name)

    def process_of(self, name: str) -> psutil.Process:
        """Return the process of a program, or of a job of jobs.toml."""
        if name in self._processes:
            return psutil.Process(self._processes[name].pid)
        children = self.process_of("jobs.toml").children()
        (found,) = (each for each in children if f"--job={name}" in each.cmdline())
        return found

    def logs(self) -> str:
        return "\n".join(
            f"--- {log.name}\n{log.read_text(encoding='utf-8', errors='replace')[-1500:]}"
            for log in sorted(self.directory.glob("*.log"))
        )

    # --- records ---

    def send(self) -> set[int]:
        """Send new marks into each source, and return them."""
        first = next(self._first_marks)
        marks = range(first, first + MARK_COUNT)
        self.shop.run(f"insert into orders select generate_series({first}, {marks[-1]}), {AMOUNT}")
        time = datetime.now(UTC) - self.record_age
        for topic in TOPICS:
            value_of = self.sales_value if topic == "sales" else usual_value
            records = [
                Record(value_of(each).encode(), key=str(each), timestamp_ms=time, partition=0)
                for each in marks
            ]
            self.site.admin.produce(topic, records)
        self._unsent_clicks += map(self.click_value, marks)
        return set(marks)

    def _ship_clicks(self) -> None:
        """Like a log shipper, keep a batch until it is accepted, or is called too large."""
        batch = "\n".join(self._unsent_clicks)
        if batch and self.post(f"/topics/clicks?token={self.click_token}", batch) in (200, 413):
            self._unsent_clicks.clear()

    def post(self, path: str, body: str) -> int | None:
        """Return the status with which the input answers, if it does."""
        url = f"http://127.0.0.1:{self._http_port}{path}"
        try:
            with urlopen(url, body.encode(), timeout=10):
                return 200
        except HTTPError as refusal:
            with refusal:
                return refusal.code
        except OSError:
            return None

    def arrived(self, step: str) -> set[int]:
        """Return the marks that are right in the output of a step."""
        match step:
            case "job shop":
                events = _values(self.site.cluster, "shop.public.orders")
                return _right(event.get("after") or {} for event in events)
            case "job replica":
                return _right(row for (row,) in self.copies.run("select to_json(o) from orders o"))
            case "job uplink":
                return _right(_values(self._centre, "readings"))
            case "job web":
                self._ship_clicks()
                return _right(_values(self.site.cluster, "clicks"))
            case "job priced":
                return _right(_values(self.site.cluster, "priced"))
            case "job lake":
                table = Lake("delta", self.lake).open()
                return _right(table.to_pyarrow_dataset().to_table().to_pylist())
        assert step == "group mail"
        return set(map(int, self._mailed.read_bytes().split()))


def _values(cluster: Cluster, topic: str) -> list[dict[str, Any]]:
    return [json.loads(record.value) for record in cluster.records(topic) if record.value]


def _right(rows: Iterable[Mapping[str, Any]]) -> set[int]:
    return {row["id"] for row in rows if row.get("amount") == AMOUNT}
