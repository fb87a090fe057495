"""Checks that `doctor` and the logs report nothing but the trouble that the shop really has."""

from __future__ import annotations

import contextlib
import json
import re
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import raftlog
from raftlog.ops.doctor.findings import Finding

from .machines import ShopCluster

PAUSE_S: Final = 1.0  # Between two diagnoses.
# From Python's logging, from a crash, or from librdkafka.
ERROR_LINE: Final = re.compile(r"\b(ERROR|CRITICAL)\b|^Traceback|^%[0-3]\|")
REBALANCING: Final = re.compile(r"group (\S+) keeps rebalancing: (\d+) times")


class Cause(NamedTuple):
    """Why answers are wrong or late, as the doctor must say it."""

    check: str
    pattern: str
    logged_by: str | None = None  # The role of the programs that may log errors about it.
    logged_as: str = ""  # A pattern that those errors must have.

    def is_named_by(self, check: str, text: str) -> bool:
        return check == self.check and re.search(self.pattern, text) is not None


class Health:
    """Asks the doctor all year, also in the middle of events, and reads all logs in a directory.

    Each finding and each error is a complaint, unless one of the current causes explains it.
    """

    def __init__(self, admin: raftlog.Admin, cluster: ShopCluster, directory: Path) -> None:
        self._admin = admin
        self._cluster = cluster
        self._directory = directory
        self._causes: tuple[Cause, ...] = ()
        self._complaints: dict[str, str] = {}  # The first one for each check and each log.
        self._read_bytes: Counter[Path] = Counter()
        self._rebalances: Counter[str] = Counter()
        self._lock = threading.Lock()  # The causes do not change during a diagnosis.
        self._closing = threading.Event()
        self._watcher = threading.Thread(target=self._watch, daemon=True)

    def __enter__(self) -> Health:
        self._watcher.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.set()
        self._watcher.join()

    def set_causes(self, *causes: Cause) -> None:
        with self._lock:
            self._read_logs()
            self._causes = causes

    def expect_rebalances(self, group: str, count: int) -> None:
        """Note rebalances that the operator causes. The doctor may count these, but no others.

        They would be months apart, but here they all fall within the doctor's ten minutes.
        """
        self._rebalances[group] += count

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Ask no doctor during the block. What is logged meanwhile still counts."""
        with self._lock:
            yield

    def diagnose(self) -> list[Finding]:
        with self._lock:
            diagnosis = self._admin.diagnose()
            for skipped in diagnosis.skipped:
                complaint = f"doctor has skipped the check {skipped.check}: {skipped.reason}"
                self._complaints.setdefault("skipped", complaint)
            for finding in diagnosis:
                if not self._is_explained(finding):
                    self._complaints.setdefault(finding.check, f"doctor says: {finding}")
            return list(diagnosis)

    def names(self, cause: Cause, *, saying: str = "") -> bool:
        """True if the doctor names the cause now, with these words."""
        return any(
            cause.is_named_by(finding.check, finding.text) and saying in finding.text
            for finding in self.diagnose()
        )

    def take_complaints(self) -> list[str]:
        """Return what was wrongly reported since the last call."""
        with self._lock:
            self._read_logs()
            complaints, self._complaints = self._complaints, {}
        return list(complaints.values())

    def follow_advice(self, cause: Cause, *, when: str, confirms: bool = False) -> None:
        """Act as the operator: run `raftlog doctor`, and the command that it gives for a case."""
        doctor = self._cluster.attempt("raftlog doctor --json")
        assert doctor.returncode, "doctor has exited with 0 during trouble"
        assert doctor.stdout, f"doctor has failed: {doctor.stderr}"
        commands = [
            fix["command"]
            for finding in json.loads(doctor.stdout)["findings"]
            if cause.is_named_by(finding["check"], finding["finding"])
            for fix in finding["cures"]
            if when in fix["when"]
        ]
        assert commands, f"doctor has no command for the case {when!r}: {doctor.stdout}"
        self._cluster.run(f"{commands[0]} --yes" if confirms else commands[0])

    def _is_explained(self, finding: Finding) -> bool:
        if rebalancing := REBALANCING.match(finding.text):
            group, count = rebalancing.groups()
            return int(count) <= self._rebalances[group]
        return any(one.is_named_by(finding.check, finding.text) for one in self._causes)

    def _watch(self) -> None:
        while not self._closing.wait(PAUSE_S):
            try:
                self.diagnose()
            except Exception as error:  # Otherwise a dead thread would look like a quiet doctor.
                with self._lock:
                    self._complaints.setdefault("failed", f"doctor has failed: {error!r}")

    def _read_logs(self) -> None:
        patterns = ("*.log", "*/node.log", "raftlog-data/*/node.log")
        for path in [path for pattern in patterns for path in self._directory.glob(pattern)]:
            with path.open("rb") as log:
                log.seek(self._read_bytes[path])
                lines, end, _ = log.read().rpartition(b"\n")
            self._read_bytes[path] += len(lines + end)
            role = path.stem.rpartition("-")[0]
            excuses = [cause.logged_as for cause in self._causes if cause.logged_by == role]
            name = str(path.relative_to(self._directory))
            for line in filter(ERROR_LINE.search, lines.decode(errors="replace").splitlines()):
                if not any(re.search(excuse, line) for excuse in excuses):
                    self._complaints.setdefault(name, f"{name} has an error: {line}")
