"""A plugin of pytest that decides where each test runs: in CI or not, and in which worker."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any
from zlib import crc32

import pytest
from checks.inventory import DURATIONS, OUTSIDE_CI, is_among, listed_tests
from xdist.scheduler import LoadFileScheduling


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Let each worker start at another place in each folder.

    In a new clone it then finds most files compiled by the others.
    """
    report = yield
    worker = getattr(collector.config, "workerinput", None)
    if worker and isinstance(collector, pytest.Directory):
        first = (
            len(report.result) * int(worker["workerid"].removeprefix("gw")) // worker["workercount"]
        )
        report.result = report.result[first:] + report.result[:first]
    return report


@pytest.hookimpl(tryfirst=True)  # Before pytest selects by marks.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    outside = listed_tests(config.rootpath / OUTSIDE_CI)
    for item in items:
        if is_among(item.nodeid, outside):
            item.add_marker(pytest.mark.outside_ci)
    if hasattr(config, "workerinput"):
        sort_for_workers(config, items)


def sort_for_workers(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mix the files, so that some tests compute while others wait.

    The longer a file takes, the earlier it must start, so that all workers end together.
    """
    _heading, *lines = (config.rootpath / DURATIONS).read_text(encoding="utf-8").splitlines()
    durations_s = {file: int(seconds) for seconds, file in map(str.split, lines)}
    longest_s = max(durations_s.values())

    def place(item: pytest.Item) -> float:
        file = item.nodeid.partition("::")[0]
        # As shares of the run: the longest file starts in its first half, a quick one anywhere.
        latest_start = 1 - durations_s.get(file, 0) / longest_s / 2
        chance = crc32(file.encode()) / 2**32
        return chance * latest_start

    items.sort(key=place)


class Scheduling(LoadFileScheduling):
    """Keep the tests of a file in one worker, because they may share a cluster.

    Simulations, chaos runs and upgrades share nothing.
    """

    def _split_scope(self, nodeid: str) -> str:
        if self.config.getoption("minutes", None) is not None:
            return super()._split_scope(nodeid)  # One worker counts the time of a test's seeds.
        independent = ("tests/simulation/", "tests/ops/chaos/", "tests/released/test_upgrade.py")
        return nodeid if nodeid.startswith(independent) else super()._split_scope(nodeid)

    def remove_node(self, node: Any) -> str | None:
        """Return the test that has crashed a worker, if any. Unlike xdist, do not run it again."""
        for is_done in self.assigned_work[node].values():
            for test in is_done:
                if not is_done[test]:
                    is_done[test] = True
                    super().remove_node(node)
                    return test
        return super().remove_node(node)


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Scheduling:
    return Scheduling(config, log)
