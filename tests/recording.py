"""A plugin of pytest that records results, and leaves out the tests that have passed already.

It does nothing without the variable TEST_RESULTS. See scripts/checks/results.py.
"""

from __future__ import annotations

import os
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from checks import results
from checks.results import Result

PASSED = pytest.StashKey[list[str]]()


def pytest_configure(config: pytest.Config) -> None:
    # Tests that start pytest themselves must not inherit the variable.
    name = os.environ.pop(results.VARIABLE, None)
    config.stash[PASSED] = getattr(config, "workerinput", {}).get("passed", [])
    if name:
        latest = results.latest(Path(name))
        config.stash[PASSED] = [each.test for each in latest if each.outcome in ("passed", "flaky")]
        config.pluginmanager.register(Recorder(Path(name)), "recorder")
    if name or getattr(config, "workerinput", {}).get("is_recorded"):
        config.pluginmanager.register(CpuMeter())


def pytest_configure_node(node: Any) -> None:
    """Give all workers the same list, also one that replaces a crashed worker later."""
    node.workerinput["passed"] = node.config.stash[PASSED]
    node.workerinput["is_recorded"] = node.config.pluginmanager.has_plugin("recorder")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    passed = set(config.stash[PASSED])
    items[:] = [item for item in items if item.nodeid not in passed]


class CpuMeter:
    """Adds `cpu_s` to the last report of each test, in the process that runs it.

    A child process counts when it ends, or else with the last test of the file. One that has
    detached itself is missed.
    """

    def __init__(self) -> None:
        self._running_children_s = 0.0
        self._began_s = 0.0
        self._ends_file = False

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> None:
        self._began_s = self._total_s()
        self._ends_file = nextitem is None or nextitem.path != item.path

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when == "teardown":
            if self._ends_file:  # Listing all processes is too slow for each test.
                self._running_children_s = _cpu_s_of_running_children()
            report.cpu_s = self._total_s() - self._began_s
        return report

    def _total_s(self) -> float:
        return _with_ended_children_s(os.times()) + self._running_children_s


def _cpu_s_of_running_children() -> float:
    import psutil  # The runs on other systems load this plugin without it.

    total_s = 0.0
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            total_s += _with_ended_children_s(child.cpu_times())
    return total_s


def _with_ended_children_s(times: Any) -> float:
    return times.user + times.system + times.children_user + times.children_system


class Recorder:
    """Appends one result for each test: the worst of its setup, call and teardown."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._reports: dict[str, list[pytest.TestReport]] = {}
        self._finished: set[str] = set()

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._record(report, duration_s=0, cpu_s=0)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports.setdefault(report.nodeid, []).append(report)
        if report.when in ("setup", "call"):
            return  # The teardown follows, or the report that the worker has crashed.
        self._finished.add(report.nodeid)
        reports = self._reports.pop(report.nodeid)
        worst = max(reports, key=lambda each: (each.failed, each.skipped))
        duration_s = sum(each.duration for each in reports)
        self._record(worst, duration_s=duration_s, cpu_s=getattr(report, "cpu_s", 0))

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        # xdist gives up after too many crashes, with the status of an ordinary failure.
        if len(self._finished) < session.testscollected:
            session.exitstatus = pytest.ExitCode.INTERRUPTED

    def _record(
        self, report: pytest.TestReport | pytest.CollectReport, *, duration_s: float, cpu_s: float
    ) -> None:
        has_reason = report.skipped and isinstance(report.longrepr, tuple)
        reason = report.longrepr[2].removeprefix("Skipped: ") if has_reason else ""
        result = Result(
            report.nodeid, report.outcome, round(duration_s, 2), reason, round(cpu_s, 2)
        )
        results.append(self._path, result)
