"""The JSON of `raftlog doctor`, with an item in each list."""

from __future__ import annotations

import json
from unittest import mock

from raftlog.ops.doctor.findings import Diagnosis, Finding, Fix, Level, SkippedCheck
from tests.in_process import run_here
from tests.json_fields import check_fields


def test_the_fields_of_the_doctor() -> None:
    found = Diagnosis(
        (Finding(Level.PROBLEM, "", "", (Fix("", ""),), ("a",)),),
        (SkippedCheck("a", ""),),
        ("a note",),
    )
    with mock.patch("raftlog_cli.commands.doctor.diagnose_directory", return_value=found):
        check_fields("doctor", json.loads(run_here("--json", "doctor", "a", status=1)[0]))
