"""The shell functions that the scripts share."""

import os
import subprocess
from pathlib import Path

SCRIPTS = Path(__file__).parents[2] / "scripts"


def bash(script, directory):
    return subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script],
        cwd=directory,
        env={"PATH": os.environ["PATH"], "SCRIPTS": str(SCRIPTS)},
        capture_output=True,
        text=True,
        check=False,
    )


def test_a_failed_stage_fails_the_run_and_later_stages_still_run(tmp_path):
    script = 'source "$SCRIPTS/checks/stages.sh"; stage false; stage true; exit "$failed"'
    done = bash(script, tmp_path)
    assert done.returncode == 1
    report = [line.split(maxsplit=1)[1] for line in done.stdout.splitlines()[-3:]]
    assert report == ["FAILED: false", "ok: true", "in all"]


def test_an_installation_that_was_replaced_by_a_copy_is_made_editable_again(tmp_path):
    programs = tmp_path / ".venv/bin"
    programs.mkdir(parents=True)
    for name in ("python", "pip", "activate"):
        (programs / name).write_text("#!/bin/sh\n")
        (programs / name).chmod(0o755)
    link = tmp_path / ".venv/lib/python3.11/site-packages/__editable__.raftlog-0.3.0.pth"
    link.parent.mkdir(parents=True)
    link.touch()
    (tmp_path / "pyproject.toml").touch()

    def installs():
        done = bash('source "$SCRIPTS/environment.sh"; prepare_environment all', tmp_path)
        assert done.returncode == 0, done.stderr
        return "installing raftlog" in done.stderr

    assert installs()
    assert not installs()
    link.unlink()
    assert installs()
