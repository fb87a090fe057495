"""A forked job behaves like a new interpreter, and each trouble with forks leads to one."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
from raftlog_cli.commands.jobs import prepared

from raftlog.base.system.processes import Process
from raftlog.clients.children.processes import kill_processes, raftlog_command
from raftlog.pipelines.jobs.runtime.job_file import Job
from raftlog.pipelines.jobs.runtime.launcher import Launcher, Preparation
from tests.waiting import WAIT_S, eventually

pytestmark = [
    pytest.mark.failover,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks jobs"),
]

SERVER = (
    sys.executable,
    "-Bc",
    "from raftlog.base.system.fork_server import serve; exec(serve()[2])",
)
JOB = """
import json, os, random, signal, sys, library
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
facts = dict(importer=library.IMPORTER, value=library.VALUE, own=os.getenv("OWN"))
print(json.dumps(facts | dict(random=random.random(), input=sys.stdin.read())), file=sys.stderr)
signal.sigwait([signal.SIGUSR1])
sys.exit(7)
"""
COMMAND = [sys.executable, "-Bc", JOB]
LIBRARY = "import os, random, threading; IMPORTER = os.getpid(); VALUE = os.getenv('VALUE')\n"


class Runner:
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.module_file = directory / "library.py"
        self.module_file.write_text(LIBRARY)
        self.warnings: list[str] = []
        self.launcher = Launcher(
            Preparation(SERVER, lambda _: ["library", "absent"]), lambda: False
        )
        self.launcher.expect([Job("a", "sql", {}), Job("b", "sql", {})])
        self._stack = stack
        stack.callback(self.launcher.close)

    def start(self, **variables: str) -> tuple[Process, dict[str, Any]]:
        process = self.launcher.start(
            COMMAND, variables, self.module_file.parent, self.warnings.append
        )
        self._stack.callback(kill_processes, [process])
        return process, json.loads(self._stack.enter_context(process.stdout).readline())


@pytest.fixture
def runner(tmp_path: Path) -> Iterator[Runner]:
    with ExitStack() as stack:
        yield Runner(tmp_path, stack)


def test_forks_share_only_their_imports(runner: Runner, tmp_path: Path) -> None:
    secret = "secret" * 100_000
    _, first = runner.start(OWN=secret)
    process, second = runner.start()

    assert first["importer"] == second["importer"]
    assert (first["own"], second["own"]) == (secret, None)
    assert first["random"] != second["random"]
    seen = psutil.Process(process.pid)
    assert list(filter(None, seen.cmdline())) == COMMAND
    assert (seen.ppid(), seen.num_fds(), seen.cwd()) == (os.getpid(), 3, str(tmp_path))
    assert os.getsid(process.pid) == process.pid


def test_jobs_outlive_the_prepared_process_and_each_other(runner: Runner) -> None:
    crashing, facts = runner.start()
    other, _ = runner.start()
    os.kill(facts["importer"], signal.SIGKILL)
    crashing.kill()
    assert crashing.wait(WAIT_S) == -signal.SIGKILL

    again, new_facts = runner.start()
    assert new_facts["importer"] not in (facts["importer"], again.pid)
    other.send_signal(signal.SIGUSR1)
    assert other.wait(WAIT_S) == 7
    assert not runner.warnings


def test_a_start_sees_new_variables_and_upgrades(
    runner: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    runner.start()
    monkeypatch.setenv("VALUE", "reloaded")
    assert runner.start()[1]["value"] == "reloaded"
    runner.module_file.write_text(LIBRARY + "VALUE = 'upgraded'")
    assert runner.start()[1]["value"] == "upgraded"
    assert not runner.warnings


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("threading.Thread(target=threading.Event().wait).start()", "started a thread"),
        ("FILE = open(__file__)", "keeps a file open"),
        ("os.fork = None", "has ended"),
    ],
)
def test_without_a_safe_fork_each_job_is_a_new_interpreter(
    runner: Runner, code: str, reason: str
) -> None:
    runner.module_file.write_text(LIBRARY + code)
    for _ in range(2):
        process, facts = runner.start()
        assert facts["importer"] == process.pid
    (warning,) = runner.warnings
    assert reason in warning


def test_a_fork_ends_with_its_killed_runner(tmp_path: Path) -> None:
    program = f"""
import os
from raftlog.base.system.forks import PreparedProcess
server = PreparedProcess({SERVER}, [], environment=os.environ, directory=".", is_stopped=bool)
print(server.fork(["", "", "import time; time.sleep(600)"], {{}}).pid, flush=True)
os.kill(os.getpid(), 9)
"""
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, check=False
    )
    with suppress(psutil.NoSuchProcess):
        fork = psutil.Process(int(done.stdout))
        eventually(lambda: fork.status() == psutil.STATUS_ZOMBIE)


def test_the_modules_of_all_kinds_allow_a_fork(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("OPENBLAS_NUM_THREADS", raising=False)  # CI sets it for all processes.
    job = Job("all", "sql", dict.fromkeys(prepared.MODULES, True))
    # These have random numbers or credentials from the time of their import.
    unwanted = {"numpy.random", "pyiceberg.catalog"}
    wanted = set(prepared.modules_of(job))
    check = f"import sys; print({wanted} ^ ({wanted | unwanted} & set(sys.modules)))"
    server = [*SERVER[:2], f"from raftlog_cli.__main__ import *; hide_pandas(); {SERVER[2]}"]
    with closing(Launcher(Preparation(server, prepared.modules_of), lambda: False)) as launcher:
        launcher.expect([job, job])
        with launcher.start([sys.executable, "-c", check], {}, tmp_path, pytest.fail) as process:
            assert process.stdout.read() == b"set()\n"


def test_a_fork_runs_the_command_line(tmp_path: Path) -> None:
    command = raftlog_command("jobs", "run", "jobs.toml", "--job=a")
    with closing(Launcher(Preparation(prepared.COMMAND, lambda _: []), lambda: False)) as launcher:
        launcher.expect([Job("a", "sql", {})] * 2)
        with launcher.start(command, {}, tmp_path, pytest.fail) as process:
            assert b"only `raftlog jobs run` starts" in process.stdout.read()
    assert process.returncode == 2
