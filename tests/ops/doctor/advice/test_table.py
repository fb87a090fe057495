"""The table is complete."""

from __future__ import annotations

import importlib
import re
from collections import Counter
from pathlib import Path

from raftlog.ops import doctor
from raftlog.ops.doctor.checks import CHECKS
from raftlog.ops.doctor.checks.settings import TOPIC_SETTINGS
from raftlog.pipelines.job_state.problems import Cause

from .table import ELSEWHERE, NO_COMMAND, SAME_ADVICE, WITHOUT_CODE

FOLDER = Path(__file__).parent
ROOT = FOLDER.parents[3]


def test_each_problem_code_has_a_row_or_says_why_not() -> None:
    modules = (
        importlib.import_module(f"{__package__}.{each.stem}") for each in FOLDER.glob("test_*.py")
    )
    tests = (each for module in modules for each in vars(module).values() if callable(each))
    rows = {code for test in tests for code in vars(test).get("codes", ())}
    listed = [*rows, *ELSEWHERE, *SAME_ADVICE, *NO_COMMAND, *WITHOUT_CODE]
    assert Counter(listed) == Counter([*CHECKS, *Cause])
    assert rows >= set(SAME_ADVICE.values())


def test_the_rows_in_other_folders_exist() -> None:
    for test in ELSEWHERE.values():
        file, name = test.split("::")
        assert f"def {name}(" in (ROOT / file).read_text(encoding="utf-8"), test


def test_advice_knows_each_topic_config_that_it_reads() -> None:
    """Otherwise the config looks unset, and the advice repeats or lowers it."""
    sources = (
        each.read_text(encoding="utf-8") for each in Path(doctor.__file__).parent.rglob("*.py")
    )
    read = {name for text in sources for name in re.findall(r'topic_setting\([^,]+, "(.+?)"', text)}
    assert read <= set(TOPIC_SETTINGS)
