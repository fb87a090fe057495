"""Follows the guide from `raftlog up` to three machines, which are Linux namespaces."""

from __future__ import annotations

import contextlib
import json
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from raftlog_cli.commands.docs import read_page

from raftlog.ops.local.files.node_files import edit_properties
from tests.conformance.services.containers import Container, Engine, Spec, what_is_missing
from tests.manual_pages import blocks, typed_lines
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.failover, pytest.mark.long]

BEGINNING, THREE_NODES, ONE_NODE, SECURE = read_page(
    "several-machines", section="grow-from-one-machine-to-three"
).split("\n## ")
UP = "raftlog up --detach --no-console --dir /srv/shop"
CLIENT = "raftlog -b north:9092"


class Machine(Container):
    """It runs only the commands that it is given."""

    def restart(self) -> None:
        self._variables = {name: self._variables[name] for name in ("PATH", "HOME")}
        self._variables["RAFTLOG_OFFSETS_TOPIC_NUM_PARTITIONS"] = "2"

    def attempt(self, line: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self._inside(*shlex.split(line)),
            env=self._variables,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=WAIT_S,
        )

    def type(self, line: str, stdin: str = "") -> str:
        done = self.attempt(line, stdin)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def start(self, line: str) -> None:
        with self._log.open("w") as log:
            command = self._inside(*shlex.split(line))
            self.process = subprocess.Popen(command, env=self._variables, stderr=log)

    def wait_until_ready(self) -> None:
        eventually(lambda: "accepts requests" in self.log or self.process.poll())
        assert self.process.poll() is None, self.log

    def close(self) -> None:
        if self._log.exists():
            self.process.kill()
            self.process.wait()
        else:
            self.attempt("raftlog down --dir /srv/shop")
        self._sandbox.communicate()


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[Machine]]:
    if missing := what_is_missing():
        pytest.skip(missing)
    with contextlib.ExitStack() as stack:
        engine = stack.enter_context(contextlib.closing(Engine(tmp_path)))
        found = []
        for number, name in enumerate(("north", "south", "east"), 2):
            machine = Machine(engine, Spec(name, name, {}, "/srv/shop"), tmp_path / name, number)
            found.append(stack.enter_context(contextlib.closing(machine)))
        engine.publish(*found)
        yield found


def settings_in(section: str) -> dict[str, str]:
    (text,) = (text for language, text in blocks(section) if language == "properties")
    return dict(line.split("=", 1) for line in text.splitlines())


def test_one_node_gets_two_more_and_can_then_be_lost(machines: list[Machine]) -> None:
    north, south, _ = machines
    start, add, start_new, vote, reassign, rebalance, doctor = typed_lines(ONE_NODE)
    north.type(f"{UP} --nodes 1 --host north --insecure")
    north.type(f"{CLIENT} produce orders", "old\n")
    north.type(f"{CLIENT} groups reset-offsets billing --topic orders --to-latest --execute")
    assert "raftlog docs several-machines" in south.attempt(add).stderr

    north.type(*typed_lines(BEGINNING))
    changes = {"controller.quorum.voters": None, **settings_in(ONE_NODE)}
    edit_properties(north.volume / "node-1/server.properties", changes)
    north.start(start)
    north.wait_until_ready()
    for number, machine in enumerate(machines[1:], 2):
        machine.type(add.replace("south", machine.spec.host_name).replace(" 2", f" {number}"))
        machine.start(start_new)
        machine.wait_until_ready()
        machine.type(vote.replace(" 2", f" {number}"))
    north.type(reassign)
    eventually(lambda: "__consumer_offsets gets 3 replicas" in north.log)
    north.type(rebalance)
    north.type(f"{CLIENT} topics create later")
    report = eventually(lambda: north.type(f"{doctor} --json"), ignoring=AssertionError)
    assert not [note for note in json.loads(report)["notes"] if "replica" in note]

    north.process.kill()
    south.type("raftlog -b south:9092 produce orders", "new\n")
    assert south.type("raftlog -b south:9092 consume orders") == "old\nnew\n"


def test_three_secure_nodes_move_apart(machines: list[Machine]) -> None:
    north, south, _ = machines
    start, doctor = typed_lines(THREE_NODES)
    (renew,) = typed_lines(SECURE)
    login = "--client-config /srv/shop/security/admin.properties"
    north.type(f"{UP} --secure")
    north.type(f"raftlog -b 127.0.0.1:9092 produce orders {login}", "old\n")
    north.type(*typed_lines(BEGINNING))

    for number, machine in enumerate(machines, 1):
        node = f"node-{number}"
        if machine is not north:
            shutil.copytree(north.volume / "security", machine.volume / "security")
            shutil.copytree(north.volume / node, machine.volume / node)
            shutil.rmtree(north.volume / node)
        section = THREE_NODES.replace("//north", f"//{machine.spec.host_name}")
        changes = settings_in(section.replace("PLAINTEXT", "SASL_SSL"))
        del changes["allow.insecure.listeners"]
        edit_properties(machine.volume / node / "server.properties", changes)
        machine.type(renew.replace("node-1", node))
        machine.start(start.replace("node-1", node))
    for machine in machines:
        machine.wait_until_ready()
    eventually(lambda: south.type(f"{doctor} {login}"), ignoring=AssertionError)
    assert south.type(f"{CLIENT} consume orders {login}") == "old\n"
