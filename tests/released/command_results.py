"""Runs the commands of `results/commands.toml` in the current directory, and prints their results.

The last release runs this file too, so it uses only public names.
"""

from __future__ import annotations

import json
import runpy
import shlex
import tomllib
from pathlib import Path
from typing import Any

from raftlog.testing import Cluster

RESULTS = Path(__file__).with_name("results")
SCRIPT = tomllib.loads((RESULTS / "commands.toml").read_text(encoding="utf-8"))
# With the repository on its path, an earlier release would import today's raftlog.
outcome_of = runpy.run_path(str(Path(__file__).parents[1] / "in_process.py"))["outcome_of"]


def results() -> dict[str, Any]:
    """Return the exit status and the output of each command."""
    for name, text in SCRIPT["files"].items():
        Path(name).write_text(text, encoding="utf-8")
    (archive := Path("archive").absolute()).mkdir()
    settings = {"archive.url": str(archive), "log.remote.storage.enable": "true"}
    with Cluster(1, settings) as cluster:
        return {each["run"]: result_of(each, cluster) for each in SCRIPT["commands"]}


def result_of(command: dict[str, Any], cluster: Cluster) -> dict[str, Any]:
    arguments = ["-b", cluster.bootstrap_servers, "--timeout", "60", *shlex.split(command["run"])]
    status, printed, _ = outcome_of(*arguments, stdin=command.get("input", ""))

    def steady(fields: dict[str, Any]) -> dict[str, Any]:
        return fields | dict.fromkeys(fields.keys() & command.get("varying", ()), "varies")

    lines = printed.splitlines()
    if "--json" in arguments:
        lines = [json.loads(line, object_hook=steady) for line in lines]
    return {"status": status, "output": lines}


if __name__ == "__main__":
    print(json.dumps(results()))
