"""A cluster with raftlog's own defaults, and an operator who does what `doctor` prints."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import datetime
from fnmatch import fnmatchcase
from itertools import chain, repeat
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest
from raftlog_cli.exits import EXIT_USAGE
from raftlog_cli.terminal import watching

from raftlog import Admin, Record
from raftlog.base.config.node import Settings
from raftlog.base.ids import TopicPartition
from raftlog.base.system import file_systems
from raftlog.base.system.clocks import wall_ms
from raftlog.clients.admin.queries.groups import commit_offsets
from raftlog.clients.children.processes import raftlog_command, start_process, stop_processes
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.node.server import run as node_process
from raftlog.ops.datadir import full_disk
from raftlog.ops.doctor import directory
from raftlog.ops.local.files.node_files import write_properties
from raftlog.testing import Cluster, nodes
from tests.arrivals import forget_arrivals
from tests.in_process import outcome_of
from tests.waiting import WAIT_S, catch_up, eventually

from .holdings import Holdings, holdings_of

MIB = 1 << 20
LARGE_DISK_BYTES = 1 << 50
# Other programs would look at this machine or change it, so a row must leave them out.
PROGRAMS = ("rm ", "chmod ", "ls ", "df ", "python ", "psql ", "printf ")
LOOKING = re.compile(r"^raftlog (doctor|jobs$|jobs describe|jobs verify)|groups describe .*--watch")
KIT_FACTORS = ("default.replication.factor", "offsets.topic.replication.factor")
PLACEHOLDER = re.compile(r"\b(BYTES|DIR|FILE|HOST|NAME|NODE|PORT|TIME)\b")


class Advice(NamedTuple):
    """A finding, as `doctor` prints it."""

    code: str
    text: str
    fixes: list[tuple[str, str]]  # Each command, and when to run it.

    @property
    def commands(self) -> list[str]:
        return [command for command, _ in self.fixes]


@dataclass
class Disk:
    """A simulated disk. It has the real files below `path`, and `other_bytes` of other programs."""

    path: Path
    total_bytes: int
    other_bytes: int = 0

    @property
    def free_bytes(self) -> int:
        used_bytes = self.other_bytes
        for folder, _, names in os.walk(self.path):
            for name in names:
                with suppress(FileNotFoundError):
                    used_bytes += os.stat(os.path.join(folder, name)).st_size
        return max(self.total_bytes - used_bytes, 0)


class Stage:
    """`codes` are those of the row. Nodes run in this process, also after `raftlog start`."""

    cluster: Cluster
    admin: Admin

    def __init__(self, codes: Collection[str], patch: pytest.MonkeyPatch, exits: ExitStack) -> None:
        self.codes = codes
        self.followed: set[str] = set()
        self.patch = patch
        self.exits = exits
        self.disks: list[Disk] = []
        self.options: list[str] = []  # For each command.
        self._settings: dict[int, dict[str, Any]] = {}
        self._loaded: dict[int, Settings] = {}
        self._before: Holdings | None = None
        self._load = nodes.load
        patch.setattr(watching, "time", SimpleNamespace(sleep=_press_ctrl_c))
        patch.setattr(nodes, "load", self._load_settings)
        patch.setattr(node_process, "run", self._run_node)
        patch.setattr(node_process, "set_up_logging", lambda *_, **__: None)
        for module in (file_systems, directory, full_disk):
            patch.setattr(module, "space_of", self._space_of)

    # --- the cluster ---

    def start(
        self,
        count: int = 1,
        settings: Mapping[str, Any] = {},
        *,
        voters: int = 3,
        of_nodes: Mapping[int, Mapping[str, Any]] = {},
        start_time: datetime | None = None,
    ) -> None:
        self.patch.setattr(nodes, "VOTERS_MAX", voters)
        self.cluster = Cluster(count, settings, start_time=start_time)
        self._settings = {
            node: {**settings, **of_nodes.get(node, {})} for node in self.cluster.node_ids
        }
        self.exits.enter_context(self.cluster)
        self.patch.setenv("KAFKA_BOOTSTRAP_SERVERS", self.cluster.bootstrap_servers)
        self.admin = self.exits.enter_context(Admin(timeout_s=WAIT_S))

    def restart(self, node: int, settings: Mapping[str, Any] = {}) -> None:
        """Start a node with more settings in its file. Stop it first if it runs."""
        if node in self.cluster.running:
            self.cluster.stop(node)
        self._settings[node] |= settings
        self.cluster.restart(node)

    def home(self, node: int) -> Path:
        return Path(self.cluster.directory, f"node-{node}")

    def file(self, node: int) -> Path:
        return self.home(node) / "server.properties"

    def port(self, node: int) -> int:
        return int(self.cluster.bootstrap_servers.split(",")[node - 1].rpartition(":")[2])

    def add_disk(self, path: Path, total_bytes: int) -> Disk:
        self.disks.append(Disk(path, total_bytes))
        return self.disks[-1]

    def _space_of(self, path: str | os.PathLike[str]) -> tuple[int, int]:
        disk = next((each for each in self.disks if Path(path).is_relative_to(each.path)), None)
        return (disk.total_bytes, disk.free_bytes) if disk else (LARGE_DISK_BYTES,) * 2

    def _load_settings(self, *, overrides: Mapping[str, str]) -> Settings:
        node = int(overrides["node.id"])
        if node in self._loaded:
            return self._loaded.pop(node)
        if not overrides["log.dirs"].startswith(self.cluster.directory):  # Another cluster.
            return self._load(overrides=overrides)
        own = {name: str(value) for name, value in self._settings[node].items()}
        settings = {name: value for name, value in overrides.items() if name not in KIT_FACTORS}
        settings |= {"log.dirs": str(self.home(node) / "data"), **own}
        self.home(node).mkdir(exist_ok=True)
        self.file(node).unlink(missing_ok=True)
        write_properties(self.file(node), settings, heading="")
        return self._load(overrides=settings)

    def _run_node(self, settings: Settings, *_: object) -> int:
        self._loaded[settings.node_id] = settings
        self.restart(settings.node_id)
        return 0

    # --- its users ---

    def topic(self, name: str, count: int = 3, *options: str, age_s: float = 0) -> None:
        """Create a topic with some records, which have waited for `age_s`."""
        self.run("topics", "create", name, *options)
        self.produce(name, count, age_s=age_s)

    def produce(self, topic: str, count: int, *, age_s: float = 0) -> None:
        time_ms = wall_ms() - int(1000 * age_s)
        self.admin.produce(topic, [Record({"n": n}, timestamp_ms=time_ms) for n in range(count)])
        if age_s:
            forget_arrivals(self.cluster)

    def commit(self, group: str, topic: str, offset: int, mark: str = "") -> None:
        with Brokers(Session(self.cluster.bootstrap_servers, timeout_s=WAIT_S)) as brokers:
            errors = commit_offsets(brokers, group, {TopicPartition(topic, 0): offset}, mark)
        assert not any(errors.values())

    def offsets(self, topic: str) -> list[int]:
        return [record.offset for record in self.cluster.records(topic)]

    def run(self, *words: str, status: int | None = 0) -> str:
        """Run a command of raftlog, and answer its question with yes. Return what it prints."""
        catch_up(self.cluster)
        options = ("--timeout", str(WAIT_S), *self.options)
        found, output, errors = outcome_of(*options, *map(str, words))
        if "confirm that with --yes" in errors:
            found, output, errors = outcome_of(*options, *map(str, words), "--yes")
        catch_up(self.cluster)
        assert found == status or (status is None and found != EXIT_USAGE), (words, output, errors)
        assert "Traceback" not in errors
        return output + errors

    def spawn(self, *words: str) -> subprocess.Popen[bytes]:
        """Start a command that runs until the end of the row."""
        log = Path(self.cluster.directory, "commands.log")
        process = start_process(raftlog_command(*words, f"--timeout={WAIT_S}"), log)
        self.exits.callback(stop_processes, [process])
        return process

    # --- the operator ---

    def findings(self, *arguments: str) -> list[Advice]:
        printed = self.run("doctor", "--json", *arguments, status=None)
        found = json.loads(printed.splitlines()[0])["findings"] if printed.startswith("{") else None
        assert found is not None, printed
        return [
            Advice(
                each["code"],
                f"{each['finding']} {each['meaning']}",
                [(fix["command"], fix["when"]) for fix in each["cures"]],
            )
            for each in found
        ]

    def advice(self, saying: str = "", *arguments: str) -> Advice:
        """Wait for a finding of the row that has these words."""
        return self._await(saying, arguments)[0][0]

    def _await(self, saying: str, arguments: Collection[str]) -> tuple[list[Advice], list[Advice]]:
        def look() -> tuple[list[Advice], list[Advice]]:
            found = self.findings(*arguments)
            own = [each for each in found if each.code in self.codes and saying in each.text]
            assert own, f"no {self.codes} says {saying!r}: {found}"
            return own, found

        return _patiently(look)

    def remember(self) -> None:
        """Note what the cluster holds, before a fault hides some of it."""
        self._before = holdings_of(self.cluster, self.admin)

    def follow(
        self,
        saying: str = "",
        *,
        doctor: Collection[str] = (),
        without: Collection[str] = (),
        fill: Mapping[str, object] = {},
        before: Mapping[str, Callable[[], object]] = {},
        then: Callable[[], object] = lambda: None,
        loses: Collection[str] = (),
        leaves: Collection[str] = (),
        sets: Collection[str] = (),
        stays: bool = False,
    ) -> list[Advice]:
        """Run each command of the row's findings once, and check the result. Return the findings.

        Args:
            saying: Words of the findings to follow.
            doctor: The arguments of `doctor`.
            without: Words of the commands whose condition is false. They are for other rows.
            fill: The values of the placeholders.
            before: What the advice says to do by hand before the command with these words.
            then: What it says to do by hand at the end.
            loses: Patterns of what the advice gives up, such as `records orders`.
            leaves: The codes of other findings that may appear.
            sets: Patterns of the configs that may change although no command names them.
            stays: True if only time ends the finding, as it reports a loss.
        """
        own, at_first = self._await(saying, doctor)
        held = self._before or holdings_of(self.cluster, self.admin)
        self._before = None
        printed = [command for each in own for command in each.commands]
        for words in (*without, *before):
            assert any(words in command for command in printed), f"no {words!r} in {printed}"
        commands = [each for each in printed if not any(words in each for words in without)]
        self.output = ""
        for command in commands:
            for step in (step for words, step in before.items() if words in command):
                step()
            self.output += self.paste(command, fill)
        then()
        self.followed.update(each.code for each in own)

        def is_cured() -> bool:
            others = {each.code for each in at_first if each not in own} | set(leaves)
            for each in self.findings(*doctor):
                is_same = each.code in self.codes and saying in each.text
                assert not is_same or stays, f"it stays after {commands}: {each}"
                assert is_same or each.code in others, f"it is new after {commands}: {each}"
            return True

        _patiently(is_cured)
        later = eventually(lambda: holdings_of(self.cluster, self.admin), ignoring=Exception)
        lost = held.lost_in(later)
        assert not _unmatched(lost, loses), f"{commands} have also cost {lost}"
        told = " ".join([*commands, self.output])
        untold = {name for name in held.configs_changed_in(later) if name not in told}
        assert not _unmatched(untold, sets), f"{commands} have changed {untold}"
        return own

    def follow_note(self, saying: str, *, loses: Collection[str] = ()) -> None:
        """Run the commands of the note with these words, and check that it is gone."""

        def notes() -> list[str]:
            return [each for each in self.run("doctor", status=None).splitlines() if saying in each]

        (note,) = eventually(notes)
        held = holdings_of(self.cluster, self.admin)
        for command in re.findall(r"`(raftlog .*?)`", note):
            self.paste(command)
        eventually(lambda: not notes())
        assert not _unmatched(held.lost_in(holdings_of(self.cluster, self.admin)), loses)

    def paste(self, command: str, fill: Mapping[str, object] = {}) -> str:
        """Run a printed command. Only its placeholders are replaced."""
        command = PLACEHOLDER.sub(lambda found: str(fill[found[0]]), command)
        if " && raftlog " in command:
            return "".join(map(self.paste, command.split(" && ")))
        if command.startswith("raftlog jobs run "):
            self.spawn(*shlex.split(command)[1:])
            return ""
        if command.startswith("raftlog ") and " | " not in command:
            # A command that shows a problem has another status.
            status = None if LOOKING.search(command) else 0
            return self.run(*shlex.split(command)[1:], status=status)
        assert command.startswith((*PROGRAMS, "raftlog ")), f"a row must leave out {command}"
        path = os.pathsep.join((os.path.dirname(sys.executable), os.environ["PATH"]))
        return subprocess.check_output(
            command, shell=True, text=True, env=os.environ | {"PATH": path}
        )


def _patiently[Found](check: Callable[[], Found]) -> Found:
    """Repeat a check until it passes. A diagnosis takes CPU time, so the pauses grow fast."""
    pauses_s = chain((0, 0.2, 0.5, 1, 2), repeat(3))

    def after_a_pause() -> Found:
        time.sleep(next(pauses_s))
        return check()

    return eventually(after_a_pause, ignoring=AssertionError)


def _press_ctrl_c(_: float) -> None:
    raise KeyboardInterrupt


def _unmatched(names: Collection[str], patterns: Collection[str]) -> list[str]:
    return [name for name in names if not any(fnmatchcase(name, each) for each in patterns)]
