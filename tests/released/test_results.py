"""Commands give the results that they gave in the last release. JSON may have more fields.

`results/COMMIT.jsonl` has what that release itself printed. Record it for a new release, and after
adding a command to `results/commands.toml`:

    PYTHONPATH=. python tests/released/test_results.py COMMIT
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
from releases import RELEASES, python_of
from stored_cluster import ENVIRONMENT, reduced


@pytest.fixture(scope="module")
def today(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    with chdir(tmp_path_factory.mktemp("commands")):
        return command_results.results()


@pytest.mark.parametrize("command", SCRIPT["commands"], ids=lambda command: command["run"])
def test_a_command_keeps_its_result(command: dict[str, Any], today: dict[str, Any]) -> None:
    def without_removed(fields: dict[str, Any]) -> dict[str, Any]:
        return {name: fields[name] for name in fields if name not in command.get("removed", ())}

    lines = (RESULTS / f"{RELEASES[-1]}.jsonl").read_bytes().splitlines()
    recorded = dict(json.loads(line, object_hook=without_removed) for line in lines)
    expected = command.get("corrected", recorded[command["run"]])
    assert reduced(today[command["run"]], expected) == expected


def record(release: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        command = [python_of(release, Path(folder)), command_results.__file__]
        found = json.loads(subprocess.check_output(command, cwd=folder, env=ENVIRONMENT))
    lines = "".join(json.dumps(each) + "\n" for each in found.items())
    (RESULTS / f"{release}.jsonl").write_text(lines, encoding="utf-8")


if __name__ == "__main__":
    (commit,) = sys.argv[1:]
    record(commit)
