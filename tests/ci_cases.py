"""A plugin of pytest for the mark `soak_except`, which names the cases of a function that CI runs.

The other cases get the mark `soak`. It is for the places where `pytest.param` can't give that mark:

    soak_except(lake="delta")                  a value of a fixture
    soak_except(name=["q0", "q1"])             some values of a computed list
    soak_except("delta-add", "iceberg-drop")   combinations, by the ids of their cases
"""

from __future__ import annotations

from collections.abc import Generator

import pytest

from raftlog.base.grouping import grouped


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Mark the cases while all are there. Later, the command line may have selected only one."""
    report = yield
    if isinstance(collector, pytest.Session):  # Its report has only the selected cases.
        return report
    functions = grouped(
        (item.originalname, item) for item in report.result if isinstance(item, pytest.Function)
    )
    for function, cases in functions.items():
        for mark in cases[0].iter_markers("soak_except"):
            if unknown := unknown_names(mark, cases):
                report.outcome = "failed"
                report.longrepr = f"soak_except of {function} names no case: {', '.join(unknown)}"
            for case in cases:
                if not is_named(case, mark):
                    case.add_marker(pytest.mark.soak)
    return report


def is_named(case: pytest.Function, mark: pytest.Mark) -> bool:
    if mark.args and case.callspec.id not in mark.args:
        return False
    return all(case.callspec.params.get(name) in values for name, values in values_of(mark).items())


def unknown_names(mark: pytest.Mark, cases: list[pytest.Function]) -> list[str]:
    """Return the ids and values that no case has. CI would lose their cases without a message."""
    ids = [case.callspec.id for case in cases]
    unknown = [each for each in mark.args if each not in ids]
    for name, values in values_of(mark).items():
        known = [case.callspec.params.get(name) for case in cases]
        unknown += [f"{name}={value!r}" for value in values if value not in known]
    return unknown


def values_of(mark: pytest.Mark) -> dict[str, list[object]]:
    return {
        name: value if isinstance(value, list) else [value] for name, value in mark.kwargs.items()
    }
