"""The release check, and the shell functions that the scripts share."""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from checks import deadline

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


def executable_scripts():
    paths = [*SCRIPTS.rglob("*"), SCRIPTS.parent / ".ci" / "run"]
    return sorted(
        path.relative_to(SCRIPTS.parent).as_posix()
        for path in paths
        if path.is_file() and not path.suffix and os.access(path, os.X_OK)
    )


@pytest.mark.parametrize(
    "command",
    [*executable_scripts(), "scripts/bench sql", "scripts/simulate quorum", "scripts/up --secure"],
)
def test_a_script_answers_help_before_it_installs_anything(command, tmp_path):
    script = command.split()[0]
    for name in (script, "scripts/environment.sh", "pyproject.toml"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(SCRIPTS.parent / name, tmp_path / name)
    before = sorted(tmp_path.rglob("*"))

    # With this PYTHON, an attempt to install fails at once.
    done = bash(f"PATH={os.defpath} PYTHON=false {command} --help", tmp_path)

    assert (done.returncode, done.stderr) == (0, "")
    summary = (tmp_path / script).read_text().splitlines()[1].removeprefix("# ")
    assert done.stdout.splitlines()[0] == summary
    assert sorted(tmp_path.rglob("*")) == before


def test_a_failed_stage_fails_the_run_and_later_stages_still_run(tmp_path):
    script = 'source "$SCRIPTS/checks/stages.sh"; begin_stages .; stage false; stage true'
    done = bash(script + '; exit "$failed"', tmp_path)
    assert done.returncode == 1
    report = [line.split(maxsplit=1)[1] for line in done.stdout.splitlines()[-4:]]
    assert report == ["FAILED: false", "ok: true", "in all", "of CPU time on this machine"]


@pytest.fixture
def release_check(tmp_path):
    """Run the real script with other lines. Return its status, its output and what it has run."""
    files = {
        "scripts/environment.sh": "prepare_environment() { :; }; new_seed() { echo 7; }\n"
        f"PATH='{Path(sys.executable).parent}':$PATH",
        "scripts/checks/stages.sh": 'source "$SCRIPTS/checks/stages.sh"\n'
        "install_system_packages() { :; }; download_programs() { :; }",
        "scripts/part": '#!/bin/sh\necho "$@" >>calls\n'
        "[ $1 != wine ] || echo NOT TESTED: Windows\n[ $1 != wrong ]",
        "scripts/test": '#!/bin/sh\necho "$TEST_SEED $@" >>calls\ncat results >>"$TEST_RESULTS"',
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "tests").mkdir()
    shutil.copy(SCRIPTS / "release-check", tmp_path / "scripts")
    for name in ("__init__", "deadline", "inventory", "results", "verdict"):
        shutil.copy(SCRIPTS / "checks" / f"{name}.py", tmp_path / "scripts" / "checks")

    def run(lines, names=""):
        (tmp_path / "tests/outside_ci.txt").write_text("\n".join(lines) + "\n")
        done = bash(f": >calls; scripts/release-check {names}", tmp_path)
        return done.returncode, done.stdout, (tmp_path / "calls").read_text().splitlines()

    return run


def test_the_release_check_runs_the_lines_with_a_budget_or_the_named_ones(release_check):
    lines = ["# A comment", "seeds 3 scripts/part SEED MINUTES", "year - scripts/part year"]
    lines.append("  tests/by_the_script.py")
    assert release_check(lines)[::2] == (0, ["7 3"])
    assert release_check(lines, "year seeds")[::2] == (0, ["year", "7 3"])
    assert release_check(lines, "year yea")[::2] == (2, [])


def test_a_line_that_fails_or_does_not_run_prints_how_to_repeat_it(release_check):
    lines = ["wrong 1 scripts/part wrong", "wine 1 scripts/part wine", "late 0 scripts/part late"]
    status, output, calls = release_check([*lines, "right 1 scripts/part right"])
    assert (status, calls) == (1, ["wrong", "wine", "right"])
    assert output.splitlines()[-3:] == [
        f"TEST_SEED=7 scripts/release-check {name}" for name in ("wrong", "wine", "late")
    ]


def test_a_skipped_or_failed_test_fails_its_line(release_check, tmp_path):
    (tmp_path / "results").write_text('["tests/a.py::old", "skipped", 0, "needs Kafka"]\n')
    lines = ["kafka 9 scripts/test --soak", "  tests/a.py", "year - scripts/part", "  tests/b.py"]
    status, output, calls = release_check(lines)
    assert (status, calls) == (1, ["7 --soak tests/a.py"])
    assert "FAILED: line kafka" in output

    (tmp_path / "results").write_text('["tests/a.py::old[1]", "failed"]\n')
    assert "TEST_SEED=7 scripts/test --soak 'tests/a.py::old[1]'" in release_check(lines)[1]


def test_the_budgets_of_the_release_check_leave_room_for_a_slower_machine():
    lines = (SCRIPTS.parent / "tests/outside_ci.txt").read_text(encoding="utf-8").splitlines()
    rows = [line.split() for line in lines if line and not line.startswith(("#", "  tests/"))]
    programs = [next(word for word in row[2:] if word != "env" and "=" not in word) for row in rows]
    assert [each for each in programs if not (SCRIPTS.parent / each).is_file()] == []
    assert len({row[0] for row in rows}) == len(rows)
    assert sum(int(row[1]) for row in rows if row[1] != "-") <= 75


def test_a_deadline_also_ends_a_child_that_ignores_interrupts(monkeypatch):
    monkeypatch.setattr(deadline, "CLEAN_UP_S_MAX", 0.1)
    command = ["bash", "-c", "(trap '' INT; echo ready; exec sleep 600) & wait"]
    with psutil.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"ready\n"
        deadline.stop(process)
        assert process.stdout.read() == b""  # No process has the pipe any more.
    assert deadline.run_until(time.time() + 0.1, ["sleep", "600"]) == deadline.TOO_LATE


@pytest.mark.parametrize(
    ("line", "passes"),
    [
        (r"SKIPPED [1] kit\test_other_tools.py:149: Windows has no fork", True),
        ("SKIPPED [2] tests/test_a.py:7: compiled code does not see replaced constants", True),
        ("SKIPPED [1] kit/test_other_tools.py:117: needs gevent", False),
        ("SKIPPED sarama: go is not installed", False),
        ("NOT TESTED: Windows, because Wine could not be installed", False),
    ],
)
def test_a_script_may_skip_only_what_does_not_apply(tmp_path, line, passes):
    done = bash(
        f"source $SCRIPTS/checks/stages.sh; begin_stages .; without_skips echo '{line}'", tmp_path
    )
    assert (done.returncode == 0) == passes


def test_an_installation_that_was_replaced_by_a_copy_is_made_editable_again(tmp_path):
    programs = tmp_path / ".venv/bin"
    programs.mkdir(parents=True)
    for name in ("python", "pip", "activate"):
        (programs / name).write_text("#!/bin/sh\n")
        (programs / name).chmod(0o755)
    link = tmp_path / ".venv/lib/python3.14/site-packages/__editable__.raftlog-0.3.0.pth"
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


def test_progress_is_shown_without_a_terminal_also_while_no_line_comes(tmp_path):
    # The input stays silent until the first line of progress has appeared.
    done = bash(
        'source "$SCRIPTS/environment.sh"; PROGRESS_PAUSE_S=1; '
        "{ echo Collecting kio; until [[ -s log ]]; do sleep 0.1; done; } | show_progress 2>log",
        tmp_path,
    )
    assert done.returncode == 0, done.stderr
    assert " s: " in (tmp_path / "log").read_text()


def test_a_silent_step_shows_progress_and_keeps_its_output_and_status(tmp_path):
    done = bash(
        'source "$SCRIPTS/environment.sh"; PROGRESS_PAUSE_S=1; '
        "step() { until [[ -s log ]]; do sleep 0.1; done; echo problem >&2; return 3; }; "
        "with_progress compiling step 2>log",
        tmp_path,
    )
    assert (done.returncode, done.stdout) == (3, "problem\n")
    assert " s: compiling" in (tmp_path / "log").read_text()


@pytest.mark.parametrize(
    ("named", "reason"), [("3.14", ", the version that .python-version names"), ("3.1", "")]
)
def test_the_python_of_an_environment_is_named_once(tmp_path, named, reason):
    fake_python(tmp_path / ".venv/bin/python", (3, 14))
    (tmp_path / ".python-version").write_text(f"{named}\n")
    done = bash('source "$SCRIPTS/environment.sh"; say_python .venv; say_python .venv', tmp_path)
    assert done.stderr == f".venv uses Python 3.14{reason}\n"


def fake_python(path, version):
    """Write a program that behaves like this version of Python in the checks of the scripts."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(
        f"#!{sys.executable}\n"
        "import sys\n"
        f"sys.version_info = {version}\n"
        "if sys.argv[1] == '--version':\n"
        "    print('Python %d.%d' % sys.version_info)\n"
        "elif 'version_info' in sys.argv[2]:\n"
        "    exec(sys.argv[2])\n"
    )
    path.chmod(0o755)


@pytest.mark.parametrize(
    ("pythons", "chosen"),
    [
        ({"python3": (3, 15), "python3.14": (3, 14)}, "python3.14"),
        ({"python3": (3, 15)}, "python3"),
        ({"python3": (3, 13), "python3.15": (3, 15)}, "python3.15"),
        ({"python3": (3, 13)}, ""),
    ],
)
def test_the_scripts_prefer_the_version_of_the_clone(tmp_path, pythons, chosen):
    for name, version in pythons.items():
        fake_python(tmp_path / "bin" / name, version)
    (tmp_path / "bin/cat").symlink_to(shutil.which("cat"))
    (tmp_path / ".python-version").write_text("3.14\n")

    done = bash('source "$SCRIPTS/environment.sh"; PATH=$PWD/bin; find_python', tmp_path)

    assert done.stdout.strip() == chosen
    assert ("needs Python 3.14 or newer" in done.stderr) == (not chosen)


@pytest.mark.parametrize("found", ["Python 3.11", "a Python that no longer runs"])
def test_an_environment_of_an_old_python_is_refused_and_kept(tmp_path, found):
    python = tmp_path / ".venv/bin/python"
    fake_python(tmp_path / "old", (3, 11))
    python.parent.mkdir(parents=True)
    python.symlink_to(tmp_path / ("old" if found == "Python 3.11" else "removed"))
    (tmp_path / "pyproject.toml").touch()

    # scripts/up tries again after a failure, and must not repeat the message.
    script = 'source "$SCRIPTS/environment.sh"; prepare_environment all || prepare_environment all'
    done = bash(script, tmp_path)

    assert done.returncode == 1
    assert done.stderr.count(f".venv has {found}, and raftlog needs Python 3.14 or newer") == 1
    assert "rm -r .venv" in done.stderr
    assert python.is_symlink()
