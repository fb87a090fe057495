"""Commands give the results that they gave in earlier releases. JSON may have more fields.

`results/COMMIT.jsonl` has what a release itself printed. Record a new release, or all of them after
a change to `results/commands.toml`:

    PYTHONPATH=. python tests/released/test_results.py COMMIT...
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from contextlib import chdir
from pathlib import Path
from typing import Any

import command_results
import pytest
from command_results import RESULTS, SCRIPT
from releases import python_of
from stored_cluster import ENVIRONMENT, reduced


@pytest.fixture(scope="module")
def today(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    with chdir(tmp_path_factory.mktemp("commands")):
        return command_results.results()


@pytest.mark.parametrize("command", SCRIPT["commands"], ids=lambda command: command["run"])
def test_a_command_keeps_its_result(command: dict[str, Any], today: dict[str, Any]) -> None:
    corrected = command.get("corrected", {})
    files = [path for path in RESULTS.glob("*.jsonl") if path.stem not in corrected]
    assert files, "no release has a result to compare with"
    for path in files:
        expected = dict(map(json.loads, path.read_bytes().splitlines()))[command["run"]]
        assert reduced(today[command["run"]], expected) == expected, path.stem


def record(release: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        command = [python_of(release, Path(folder)), command_results.__file__]
        found = json.loads(subprocess.check_output(command, cwd=folder, env=ENVIRONMENT))
    lines = "".join(json.dumps(each) + "\n" for each in found.items())
    (RESULTS / f"{release}.jsonl").write_text(lines, encoding="utf-8")


if __name__ == "__main__":
    for commit in sys.argv[1:]:
        record(commit)
