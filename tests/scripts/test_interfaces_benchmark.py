"""The cases and the checks of `scripts/bench interfaces`."""

import inspect
import re
from collections import defaultdict

import pytest
from benchmarks import interfaces_programs
from benchmarks.interfaces import check_moved, trials_of
from benchmarks.interfaces_cases import CASES
from benchmarks.interfaces_data import FLIGHTS, LIMIT, NARROW, WIDE
from benchmarks.interfaces_options import OPTION_CASES
from benchmarks.interfaces_runner import PROGRAM, RunFailed, Sample, arguments_of


def test_each_command_fits_the_program_that_it_names():
    sides = [side for case in (*CASES, *OPTION_CASES) for side in (case.ours, case.script)]
    commands = [side.command for side in sides] + [side.warm_up for side in sides if side.warm_up]
    commands += [f"{side.server} --port 1" for side in sides if side.server]
    for command in commands:
        if not command.startswith("raftlog "):
            name, *arguments = arguments_of(command, defaultdict(str))[len(PROGRAM) :]
            inspect.signature(getattr(interfaces_programs, name)).bind(*arguments)


@pytest.mark.parametrize("shape", [NARROW, WIDE, FLIGHTS], ids=lambda shape: shape.name)
def test_the_first_row_has_a_key_and_passes_the_filter(shape):
    row = next(shape.rows())
    assert row[shape.key]
    assert row[shape.number] > LIMIT


def test_a_pattern_selects_rows_and_longer_rows_are_fewer():
    trials = trials_of(8000, re.compile("^consume: "), for_growth=False)
    assert {trial.name: trial.records for trial in trials} == {
        "consume: one": 1,
        "consume: narrow": 8000,
        "consume: wide": 200,
        "consume: flights": 1000,
    }


@pytest.mark.parametrize(("ours", "script", "expected"), [(5, 4, None), (4, 4, 5), (0, 0, None)])
def test_a_row_fails_if_records_are_missing(ours, script, expected):
    check_moved({"ours": [Sample(1, 1, 1, 5)], "script": [Sample(1, 1, 1, 5)]}, expected)
    with pytest.raises(RunFailed, match="but counted"):
        check_moved(
            {"ours": [Sample(1, 1, 1, ours)], "script": [Sample(1, 1, 1, script)]}, expected
        )
