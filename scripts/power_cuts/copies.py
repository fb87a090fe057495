"""Checks what runs beside the cluster of the systemd guide: registry, mirror, sinks and archive."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import subprocess
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from clusters.local_cluster import HOST
from ordinary_year.answers import TopicReader, normalized
from ordinary_year.shop import Shop

from raftlog import ClientError
from raftlog.clients.children.processes import raftlog_command
from tests.waiting import WAIT_S, eventually

from .guides import ARCHIVE, CLUSTER, MIRRORED, Ports
from .virtual_machine import SLOW_S, VirtualMachine

SINK_GROUPS: Final = ("sink-delta-orders", "sink-iceberg-orders")


class Schemas:
    """Registers schemas, and remembers their ids."""

    def __init__(self, port: int) -> None:
        self.by_id: dict[int, dict[str, Any]] = {}
        self._port = port
        self._numbers = itertools.count(1)

    def register(self) -> None:
        name = f"Reading{next(self._numbers)}"
        schema = {"type": "record", "name": name, "fields": [{"name": "value", "type": "int"}]}
        schema_id = self._request(f"/subjects/{name}/versions", {"schema": json.dumps(schema)})[
            "id"
        ]
        assert schema_id not in self.by_id, f"the schema id {schema_id} was given twice"
        self.by_id[schema_id] = schema

    def check(self) -> None:
        """Wait for the registry. Each id must still have its schema."""
        eventually(
            lambda: self._request("/config"),
            "the registry",
            ignoring=(OSError, AssertionError),
            timeout_s=SLOW_S,
        )
        for schema_id, schema in self.by_id.items():
            found = json.loads(self._request(f"/schemas/ids/{schema_id}")["schema"])
            assert found == schema, f"the schema id {schema_id} has become {found}"

    def _request(self, path: str, body: object = None) -> Any:
        connection = http.client.HTTPConnection(HOST, self._port, timeout=WAIT_S)
        with contextlib.closing(connection):
            if body is None:
                connection.request("GET", path)
            else:
                headers = {"Content-Type": "application/json"}
                connection.request("POST", path, json.dumps(body), headers)
            answer = connection.getresponse()
            text = answer.read()
        assert answer.status == http.HTTPStatus.OK, f"the registry answers {path} with {text!r}"
        return json.loads(text)


def wait_for_jobs(shop: Shop, ports: Ports) -> None:
    """Wait until the sinks have no lag, and the mirror's target equals its source."""

    def sinks_have_caught_up() -> bool:
        with contextlib.suppress(ClientError):  # The group appears with the first commit.
            return all(shop.admin.describe_group(name).lag == 0 for name in SINK_GROUPS)
        return False

    shop.wait(sinks_have_caught_up, "the sinks to catch up", SLOW_S)
    centre = _settings(ports.centre)
    shop.wait(
        lambda: _records(centre, MIRRORED) == _records(shop.settings, MIRRORED),
        "the mirror's target to equal its source",
    )


def check_tables(machine: VirtualMachine, shop: Shop) -> int:
    """Each table must have each order once. Return the number of orders."""
    orders = _records(shop.settings, ["orders"])["orders"]
    program = Path(__file__).with_name("read_lake.py").read_bytes()
    for name, rows in json.loads(machine.run(f"cd {CLUSTER}; python -", program)).items():
        _compare(name, Counter(map(normalized, rows)), orders)
    return orders.total()


def check_archive(machine: VirtualMachine, shop: Shop, directory: Path, *, base_port: int) -> None:
    """Restore a copy of the archive, outside the machine. It must have all records."""
    # Uploads begin 75 s after a start, and an emulated clock can be twenty times too slow.
    _raftlog("-b", shop.settings["bootstrap.servers"], "cluster", "archive", f"--wait={SLOW_S}")
    machine.run("systemctl stop raftlog")
    archive = directory / "archive"
    archive.mkdir()
    subprocess.run(["tar", "-xC", archive], input=machine.run(f"tar -cC {ARCHIVE} ."), check=True)
    machine.run("systemctl start raftlog")

    where = f"--dir={directory / 'rehearsal'}"
    _raftlog("restore", str(archive), "--read-only", where, "--nodes=1", f"--base-port={base_port}")
    _raftlog("up", "--detach", "--no-console", where)
    try:
        topics = ("orders", "clicks", "invoices")
        restored = _records(_settings(base_port), topics)
    finally:
        _raftlog("down", where)
    for topic, records in _records(shop.settings, topics).items():
        _compare(f"the restored topic {topic}", restored[topic], records)


def _compare(name: str, copy: Counter[str], source: Counter[str]) -> None:
    missing = (source - copy).total()
    extra = (copy - source).total()
    assert copy == source, f"{name} lacks {missing} records, and has {extra} too many"


def _records(settings: Mapping[str, str], topics: Iterable[str]) -> dict[str, Counter[str]]:
    with contextlib.closing(TopicReader(settings, timeout_s=WAIT_S, topics=topics)) as reader:
        eventually(reader.read, "the ends of the topics")
        return reader.values


def _settings(port: int) -> dict[str, str]:
    return {"bootstrap.servers": f"{HOST}:{port}"}


def _raftlog(*arguments: str) -> None:
    command = raftlog_command("--timeout", str(WAIT_S), *arguments)
    done = subprocess.run(command, capture_output=True, text=True, timeout=SLOW_S)
    assert done.returncode == 0, f"`raftlog {' '.join(arguments)}` has failed: {done.stderr}"
