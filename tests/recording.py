"""A plugin of pytest that records results, and leaves out the tests that have passed already.

It does nothing without the variable TEST_RESULTS. See scripts/checks/results.py.
"""

from __future__ import annotations

import os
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
        config.pluginmanager.register(Recorder(Path(name)))


def pytest_configure_node(node: Any) -> None:
    """Give all workers the same list, also one that replaces a crashed worker later."""
    node.workerinput["passed"] = node.config.stash[PASSED]


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    passed = set(config.stash[PASSED])
    items[:] = [item for item in items if item.nodeid not in passed]


class Recorder:
    """Appends one result for each test: the worst of its setup, call and teardown."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._reports: dict[str, list[pytest.TestReport]] = {}
        self._finished: set[str] = set()

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._record(report, 0)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports.setdefault(report.nodeid, []).append(report)
        if report.when in ("setup", "call"):
            return  # The teardown follows, or the report that the worker has crashed.
        self._finished.add(report.nodeid)
        reports = self._reports.pop(report.nodeid)
        worst = max(reports, key=lambda each: (each.failed, each.skipped))
        self._record(worst, sum(each.duration for each in reports))

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        # xdist gives up after too many crashes, with the status of an ordinary failure.
        if len(self._finished) < session.testscollected:
            session.exitstatus = pytest.ExitCode.INTERRUPTED

    def _record(self, report: pytest.TestReport | pytest.CollectReport, duration_s: float) -> None:
        has_reason = report.skipped and isinstance(report.longrepr, tuple)
        reason = report.longrepr[2].removeprefix("Skipped: ") if has_reason else ""
        result = Result(report.nodeid, report.outcome, round(duration_s, 2), reason)
        results.append(self._path, result)
