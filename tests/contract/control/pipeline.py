"""The jobs of the contract in one file, and the processes of `raftlog jobs run` for it."""

from __future__ import annotations

import json
import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from raftlog import Admin
from raftlog.base.system.processes import Process
from raftlog.clients.children.processes import start_process, stop_processes
from raftlog.types import JobStatus
from tests.contract import rule
from tests.contract.programs import Keys
from tests.contract.readers import Capture
from tests.contract.world import World
from tests.waiting import WAIT_S, eventually

STILL_S: Final = 3.0  # Three intervals of a sink or a mirror.
LOOK_INTERVAL_S: Final = 1.0


class Pipeline:
    """`variables` is for the environment of the runners."""

    def __init__(self, world: World, variables: Mapping[str, str] = {}) -> None:
        self.world = world
        self.file = world.directory / "jobs.toml"
        self.runners: list[Process] = []  # The oldest is first.
        self.still_s = STILL_S
        self._variables = variables
        self._logs: list[Path] = []
        for reader in world.readers:
            if not isinstance(reader, Capture):  # A mirror warns of topics with a capture's prefix.
                reader.topic = f"till.public.{reader.name}"
        world.open()
        world.write(5)
        world.stack.callback(stop_processes, self.runners)
        self.readers = {name: reader for reader in world.readers for name in reader.jobs()}
        self.jobs = {name: reader.jobs()[name] for name, reader in self.readers.items()}
        self._write_file(self.jobs)

    # --- what the operator does ---

    def start_runner(self) -> None:
        """Start one more runner, and wait until each of its jobs is active or a standby."""
        log = self.world.directory / f"runner-{len(self._logs)}.log"
        command = [sys.executable, "-P", "-m", "raftlog_cli", "jobs", "run", str(self.file)]
        command += ["-b", self.world.site.servers]
        runner = start_process(command, log, variables=self._variables)
        self.runners.append(runner)
        self._logs.append(log)

        def have_all_joined() -> bool:
            assert runner.poll() is None, "the runner has ended"
            joined = re.findall(r"(\w+): (?:active|standby)", log.read_text(encoding="utf-8"))
            return self.jobs.keys() <= set(joined)

        eventually(have_all_joined, "the jobs to start")

    def stop_oldest_runner(self) -> None:
        stop_processes([self.runners.pop(0)])

    def request(
        self, method: Callable[[Admin, str], JobStatus], names: Iterable[str] | None = None
    ) -> set[str]:
        """Send a request to these jobs, or all, at once. Return the states of the answers."""

        def send(name: str) -> str:
            with Admin(self.readers[name].site.servers, timeout_s=WAIT_S) as admin:
                return method(admin, name).state

        with ThreadPoolExecutor(len(self.jobs)) as pool:
            return set(pool.map(send, self.jobs if names is None else names))

    def reload(self, jobs: Mapping[str, Keys], **changes: Iterable[str]) -> None:
        """Reload the file with these jobs. Each runner must print exactly these changes."""
        self._write_file(jobs)
        answers = json.loads(self.world.site.run(f"jobs reload {self.file} --json"))
        assert len(answers) == len(self.runners)
        for answer in answers:
            assert not answer["warnings"], answer
            for change in ("started", "restarted", "stopped"):
                right = set(changes.get(change, ()))
                assert set(answer[change]) == right, f"it has not {change} {right}: {answer}"

    def _write_file(self, jobs: Mapping[str, Keys]) -> None:
        lines = []
        for name, keys in jobs.items():
            lines += [f"[{name}]", *(f"{key} = {json.dumps(value)}" for key, value in keys.items())]
        self.file.write_text("\n".join(lines), encoding="utf-8")

    # --- what must follow ---

    def statuses(self) -> list[JobStatus]:
        """Return the status of each job in its own cluster."""
        sites = {reader.site for reader in self.world.readers}
        listed = ((site, job) for site in sites for job in site.admin.list_jobs())
        return [job for site, job in listed if self.readers[job.name].site is site]

    def require_state(self, state: str) -> None:
        def check() -> bool:
            states = {job.name: job.state for job in self.statuses()}
            assert states == dict.fromkeys(self.jobs, state), states
            return True

        eventually(check, f"all jobs to be {state}", ignoring=AssertionError)

    def require_quiet(self) -> None:
        def check() -> bool:
            for site in {self.world.site, *(reader.site for reader in self.world.readers)}:
                alarms = [each for each in site.admin.diagnose() if each.check == "jobs"]
                assert not alarms, f"a false alarm: {alarms}"
            return True

        eventually(check, "doctor to be quiet", ignoring=AssertionError)

    def require_flowing(self) -> None:
        """New records arrive, and each answer is exact."""
        self.world.write(5)
        for reader in self.world.readers:
            eventually(
                lambda reader=reader: "missing" not in rule.errors_of(reader),
                f"the answer of {reader.name}",
                ignoring=Exception,  # Its table or topic may not exist yet.
            )
            errors = rule.errors_of(reader)
            assert not errors, f"{reader.name} has a wrong answer: {errors}"

    def require_still(self) -> set[int]:
        """New records do not arrive. Return their ids."""
        ids = self.world.write(5)
        deadline_s = time.monotonic() + self.still_s
        while time.monotonic() < deadline_s:  # No event says that a record will not come.
            time.sleep(LOOK_INTERVAL_S)
            for reader in self.world.readers:
                assert ids.isdisjoint(reader.answer()), f"{reader.name} still works"
        return ids

    @contextmanager
    def starting_only(self, names: Iterable[str]) -> Iterator[None]:
        """Each job gets a new process as often as it is named, and no other job gets one."""
        right = self._starts() + Counter(names)
        yield
        eventually(lambda: self._starts() >= right, "the new processes")
        assert self._starts() == right, f"needless starts: {self._starts() - right}"

    def _starts(self) -> Counter[str]:
        return Counter(re.findall(r"(\w+): started as process", self.logs()))

    def logs(self) -> str:
        return "".join(f"--- {log.name}\n{log.read_text(encoding='utf-8')}" for log in self._logs)
