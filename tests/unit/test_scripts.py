"""The shell functions that the scripts share."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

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
    script = 'source "$SCRIPTS/checks/stages.sh"; begin_stages .; stage false; stage true'
    done = bash(script + '; exit "$failed"', tmp_path)
    assert done.returncode == 1
    report = [line.split(maxsplit=1)[1] for line in done.stdout.splitlines()[-4:]]
    assert report == ["FAILED: false", "ok: true", "in all", "of CPU time on this machine"]


def test_the_release_check_repeats_only_what_has_failed_or_changed(tmp_path):
    files = {
        ".gitignore": "build\n__pycache__",
        "scripts/environment.sh": "prepare_environment() { :; }; new_seed() { echo $$; }\n"
        f"find_python() {{ echo '{sys.executable}'; }}",
        "scripts/checks/stages.sh": 'source "$SCRIPTS/checks/stages.sh"\n'
        "install_system_packages() { :; }; download_programs() { :; }",
        "scripts/part": 'echo "$@" >>build/calls\n'
        "[[ $1 != wine || -e build/wine ]] || echo NOT TESTED: Windows\n"
        "[[ $1 != year || -e build/year ]]",
        "tests/outside_ci.txt": "# A comment\nscripts/part seeds SEED\n  tests/by_the_script.py\n"
        "scripts/part year\nscripts/part wine",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
        (tmp_path / name).chmod(0o755)
    for name in ("release-check", "checks/inputs.py", "checks/results.py"):
        shutil.copy(SCRIPTS / name, tmp_path / "scripts" / name)

    def check_after(command, texts=""):
        done = bash(f"{command}; : >build/calls; scripts/release-check {texts}", tmp_path)
        calls = (tmp_path / "build/calls").read_text().splitlines()
        return done.returncode, [call.split()[0] for call in calls]

    assert check_after("git init; mkdir build") == (1, ["seeds", "year", "wine"])
    assert check_after("touch build/year") == (1, ["year", "wine"])
    assert check_after("touch build/wine") == (0, ["wine"])
    assert check_after("touch new.py") == (0, ["seeds", "year", "wine"])
    assert check_after("touch fix.py", "wine 'part seeds'") == (0, ["seeds", "wine"])
    assert check_after(":", "year by_the_script") == (2, [])
    assert check_after(":") == (0, ["year"])

    with (tmp_path / "tests/outside_ci.txt").open("a") as lines:
        lines.write("scripts/simulate node SEED\nscripts/wheel kit\n")
    copies = "cp scripts/part scripts/simulate; cp scripts/part scripts/wheel"
    everything = ["seeds", "year", "wine", "node", "kit"]
    assert check_after(f"{copies}; mkdir -p raftlog/{{jobs,docs/messaging}}") == (0, everything)
    assert check_after("touch README.md raftlog/docs/index.md") == (0, [])
    assert check_after("touch raftlog/docs/messaging/testing.md") == (0, ["kit"])
    assert check_after("touch raftlog/jobs/sink.py") == (0, ["seeds", "year", "wine", "kit"])
    assert check_after("touch tests/test_new.py") == (0, ["seeds", "year", "wine", "kit"])
    assert check_after("touch tests/conftest.py") == (0, everything)
    assert check_after("echo changed >fix.py") == (0, everything)


def test_the_release_check_knows_what_its_lines_depend_on():
    script = (SCRIPTS / "release-check").read_text(encoding="utf-8")
    pages = re.findall(r"raftlog/docs/\S+\.md", script)
    assert pages
    assert [page for page in pages if not (SCRIPTS.parent / page).exists()] == []

    left_out = {"raftlog_cli"}
    for package, folders in re.findall(r"':!(\w+)/'\{(.*)\}", script):
        left_out |= {f"{package}.{folder}" for folder in folders.split(",")}
    assert "raftlog.jobs" in left_out
    program = "import sys, checks.simulate_cluster, checks.simulate_quorum; print(*sys.modules)"
    done = bash(f"PYTHONPATH=scripts '{sys.executable}' -c '{program}'", SCRIPTS.parent)
    assert "raftlog.broker" in done.stdout.split(), done.stderr
    assert left_out.intersection(done.stdout.split()) == set()


@pytest.mark.parametrize(
    ("line", "passes"),
    [
        (r"SKIPPED [1] kit\test_other_tools.py:149: Windows has no fork", True),
        ("SKIPPED [2] tests/unit/test_a.py:7: compiled code does not see replaced constants", True),
        ("SKIPPED [1] kit/test_other_tools.py:117: needs gevent", False),
        ("SKIPPED sarama: go is not installed", False),
        ("NOT TESTED: Windows, because Wine could not be installed", False),
    ],
)
def test_a_script_may_skip_only_what_does_not_apply(tmp_path, line, passes):
    done = bash(f"source $SCRIPTS/checks/stages.sh; begin_stages .; once echo '{line}'", tmp_path)
    assert (done.returncode == 0) == passes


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
