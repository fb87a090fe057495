"""`raftlog jobs reload` with a real runner, whose jobs are small processes that only wait."""

from __future__ import annotations

import json
import os
import shutil
import signal
import sys
import threading
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from raftlog_cli.commands.jobs.tasks import checked_file
from raftlog_cli.common_options import Given

from raftlog.clients.children import mailbox
from raftlog.clients.children.variables_file import VariablesFile
from raftlog.clients.connection.session import Session
from raftlog.ops.local.up.reload_requests import reload_runners
from raftlog.ops.local.up.running import locked
from raftlog.pipelines.jobs.runtime import processes
from raftlog.pipelines.jobs.runtime.absences import Home
from raftlog.pipelines.jobs.runtime.job_file import mistakes_in
from tests.in_process import run_here
from tests.waiting import eventually

pytestmark = pytest.mark.failover

UNUSED = "127.0.0.1:1"  # Nothing connects to it.
JOB = """
import json, os, signal, time
job, crash, *_ = json.loads(os.environ["JOB_OF_RAFTLOG"])
signal.signal(signal.SIGTERM, lambda *_: print("busy") if job["name"] == "slow" else os._exit(0))
print("ready", os.getpid(), crash, os.environ.get("PLACE"))
print("raftlog-outcome:", os.environ.get("OUTCOME", '{"state": "running"}'))
time.sleep(300)
"""
needs_signals = pytest.mark.skipif(sys.platform == "win32", reason="it sends signals")


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setattr(mailbox, "temporary_directories", lambda: [tmp_path])
    monkeypatch.setattr(processes, "Absences", mock.Mock())
    monkeypatch.setattr(processes, "TICK_S", 0.01)
    monkeypatch.chdir(tmp_path)
    with mock.patch.dict(os.environ):
        yield tmp_path / "jobs.toml"


def sinks(**places: str) -> str:
    return "".join(f'[{name}]\nsink = "t"\ndelta = "{place}"\n' for name, place in places.items())


class Log(defaultdict[str, list[str]]):
    def start(self, name: str, index: int) -> list[str]:
        """Wait for a process of a job. Return its id, the crash before it, and its variable."""

        def lines() -> list[str]:
            return [line for line in self[name] if line.startswith("ready")][index:]

        return eventually(lines)[0].split()[1:]


@contextmanager
def running(file: Path, *, awaits_reload: bool = False) -> Iterator[Log]:
    log = Log(list)
    stop = threading.Event()
    count = len(mailbox.find_mailboxes())
    with ThreadPoolExecutor() as threads:
        runner = threads.submit(
            processes.run_processes,
            file,
            partial(checked_file, file, Given(UNUSED)),
            lambda _job: [sys.executable, "-S", "-c", JOB],
            home=Home(Session(UNUSED), is_chosen=False),
            is_stopped=stop.is_set,
            log=lambda name, text: log[name].append(text),
            awaits_reload=awaits_reload,
        )
        try:
            eventually(lambda: runner.done() or len(mailbox.find_mailboxes()) > count)
            yield log
        finally:
            stop.set()
            runner.result()


def changes() -> dict[str, list[str]]:
    (result,) = json.loads(run_here("jobs", "reload", "--json")[0])
    del result["outcomes"]
    return {key: names for key, names in result.items() if names and isinstance(names, list)}


def test_only_what_has_changed_is_touched(file: Path) -> None:
    query = '[query]\nsql = []\nfile = "q.sql"\ninto = "u"\n'
    Path("q.sql").write_text("select a from t")
    file.write_text(sinks(same="a", changed="b", old="c") + query)
    with running(file) as log:
        log.start("same", 0)
        Path("q.sql").write_text("select b from t")
        file.write_text(sinks(new="c", changed="d") + query + '[same]\ndelta = "a"\nsink = "t"')
        assert changes() == {
            "started": ["new"],
            "restarted": ["changed", "query"],
            "stopped": ["old"],
            "unchanged": ["same"],
        }
        assert len(log["same"]) == 2

        file.unlink()
        assert "no such file" in run_here("jobs", "reload", status=2)[1]
        file.touch()
        assert "raftlog jobs remove same" in run_here("jobs", "reload")[0]
        assert not mistakes_in(file)
        file.write_text(sinks(same="a"))
        assert changes() == {"started": ["same"]}


@pytest.mark.skipif(sys.platform == "win32", reason="a working directory can't be deleted")
def test_a_file_is_read_after_the_working_directory_was_deleted(file: Path) -> None:
    file.write_text(sinks(a="a"))
    release = file.with_name("release")
    release.mkdir()
    os.chdir(release)
    release.rmdir()
    assert checked_file(file, Given(UNUSED)).mistakes == []


@needs_signals
def test_a_reload_undoes_an_edit_that_a_new_process_has_read(file: Path) -> None:
    Path("q.sql").write_text("select a from t")
    file.write_text(sinks(same="a") + '[query]\nsql = []\nfile = "q.sql"\ninto = "u"\n')
    with running(file) as log:
        Path("q.sql").write_text("select b from t")
        for name in ("query", "same"):
            os.kill(int(log.start(name, 0)[0]), signal.SIGTERM)
            log.start(name, 1)
        Path("q.sql").write_text("select a from t")
        assert changes() == {"restarted": ["query"], "unchanged": ["same"]}
        assert changes() == {"unchanged": ["same", "query"]}


@pytest.mark.parametrize(
    "line",
    ["intervall = 1", 'interval = "x"', 'group = "${UNSET}"', "a = 2026-01-01", "a =", "[c]"],
)
def test_a_wrong_file_changes_nothing_and_names_the_line(file: Path, line: str) -> None:
    file.write_text(sinks(a="a"))
    with running(file):
        file.write_text(f"{sinks(a='other', b='b')}{line}\n")
        Path("jobs.env").write_text("PLACE=new")
        assert "at line 7" in run_here("jobs", "reload", status=2)[1]
        assert "PLACE" not in os.environ
        Path("jobs.env").unlink()
        file.write_text(sinks(a="a"))
        assert changes() == {"unchanged": ["a"]}


@pytest.mark.parametrize("inherited", ["old", "from-the-shell"])
def test_a_changed_variable_restarts_the_jobs_that_name_it(file: Path, inherited: str) -> None:
    os.environ["PLACE"] = inherited
    Path("jobs.env").write_text("PLACE=old")
    file.write_text(sinks(a="${PLACE}", b="b"))
    with running(file) as log:
        log.start("a", 0)
        assert log.start("b", 0)[-1] == inherited
        assert changes() == {"unchanged": ["a", "b"]}
        Path("jobs.env").write_text("PLACE=new")
        assert changes() == {"restarted": ["a"], "unchanged": ["b"]}
        assert log.start("a", 1)[-1] == "${PLACE}"  # Only the new value is hidden like this.
        Path("jobs.env").write_text("PLACE=new\nOF_A_LIBRARY=1")
        assert "OF_A_LIBRARY" in changes()["warnings"][0]
        Path("jobs.env").write_text("\nPLACE='new")
        assert "at line 2" in run_here("jobs", "reload", status=2)[1]


def test_a_removed_variable_is_missed_at_once_and_not_at_the_next_boot(file: Path) -> None:
    os.environ["PLACE"] = "old"  # As under `raftlog up` and systemd.
    Path("jobs.env").write_text("PLACE=old")
    file.write_text(sinks(a="${PLACE}"))
    with running(file):
        Path("jobs.env").write_text("PALCE=new")
        assert "PLACE is not set" in run_here("jobs", "reload", status=2)[1]
        Path("jobs.env").write_bytes(b"\xef\xbb\xbfexport PLACE=new\r\n")
        assert changes() == {"restarted": ["a"]}
        assert os.environ["PLACE"] == "new"


def test_a_start_and_a_check_name_a_mistake_in_the_variables(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(processes, "READ_INTERVAL_S", 0.05)
    Path("jobs.env").write_text("PLACE=a\nOTHER='b")
    file.write_text(sinks(a="${PLACE}"))
    assert "OTHER has an unclosed quote" in run_here("jobs", "check", str(file), status=1)[1]
    file.write_text(sinks(a="${PLACE}", b="b"))
    with running(file) as log:
        assert "OTHER has an unclosed quote" in log["jobs.toml"][0]
        Path("jobs.env").write_text("PLACE=lake")
        assert log.start("a", 0)


def test_variables_have_the_syntax_of_systemd(file: Path) -> None:
    lines = ["#V0=x", " V1 = a 'b' #$c\\\\ ", "V2='a\nV0=\\'", r'V3="\"\n"', "V4=a\\\nb", "V5="]
    Path("jobs.env").write_text("\n".join(lines))
    values = ["a 'b' #$c\\", "a\nV0=\\", r'"\n', "ab", ""]
    assert list(VariablesFile(file).read().values()) == values


@needs_signals
def test_a_slow_stop_delays_only_its_successor_and_the_next_reload(file: Path) -> None:
    file.write_text(sinks(slow="a", other="b"))
    with ThreadPoolExecutor() as threads, running(file) as log:
        slow = int(log.start("slow", 0)[0])
        file.write_text(sinks(renamed="a", other="b"))
        reloads = [threads.submit(lambda: next(reload_runners(file))[1]) for _ in range(2)]
        eventually(lambda: "busy" in log["slow"])
        os.kill(int(log.start("other", 0)[0]), signal.SIGTERM)
        assert log.start("other", 1)[1] == "None"  # The exit status 0 is not a crash.
        assert not log["renamed"]
        os.kill(slow, signal.SIGKILL)
        assert sorted(each.result().started for each in reloads) == [[], ["renamed"]]


@needs_signals
def test_a_job_that_does_not_stop_is_killed(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "STOP_TIMEOUT_S", 0)
    file.write_text(sinks(slow="a"))
    with running(file) as log:
        log.start("slow", 0)
        file.write_text("")
        assert "slow was killed" in changes()["warnings"][0]


def test_each_runner_of_a_file_is_reloaded(file: Path) -> None:
    file.write_text(sinks(a="a"))
    with running(file), running(file, awaits_reload=True):
        assert sorted(result.started for _, result in reload_runners(file)) == [[], ["a"]]


def test_an_interrupted_reload_leaves_no_idle_runner(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(processes, "RELOAD_WAIT_S_MAX", 0)
    file.write_text(sinks(a="a"))
    with running(file, awaits_reload=True) as log:
        assert log.start("a", 0)


def test_a_missing_or_silent_runner_is_named(file: Path) -> None:
    assert "no runner answers" in run_here("jobs", "reload", status=1)[1]
    assert "no runner answers" in run_here("jobs", "reload", str(file), status=1)[1]
    with locked(Path("raftlog-data")):
        assert "not answer. If it runs as another" in run_here("jobs", "reload", status=1)[1]


def test_a_deleted_mailbox_returns_and_a_dead_one_is_removed(file: Path) -> None:
    with closing(mailbox.Mailbox("runner", file)) as own:
        (address,) = mailbox.find_mailboxes()
        dead = shutil.copytree(address.directory, Path(f"{mailbox.PREFIX}dead"))
        (address.directory / mailbox.OWNER_FILE).unlink()
        assert not mailbox.find_mailboxes()
        own.take()
        mailbox.Mailbox("up", file).close()
        assert len(mailbox.find_mailboxes()) == 1
        assert not dead.exists()


@pytest.mark.parametrize(
    ("outcome", "status", "text"),
    [
        ({"state": "retrying", "reason": "no", "has_failed": True}, 1, "job b is retrying: no"),
        ({"state": "standby"}, 0, "job b is a standby"),
        ({"state": "starting"}, 4, "job b is still starting"),
    ],
)
def test_a_reload_tells_how_each_start_has_ended(
    file: Path, monkeypatch: pytest.MonkeyPatch, outcome: dict[str, object], status: int, text: str
) -> None:
    monkeypatch.setattr(processes, "RECOVERY_S_MAX", 0)
    if outcome["state"] == "starting":
        monkeypatch.setattr(processes, "OUTCOME_S_MAX", 0)
    os.environ["OUTCOME"] = json.dumps(outcome)
    file.write_text(sinks(a="a"))
    with running(file):
        file.write_text(sinks(a="a", b="b"))
        assert text in run_here("jobs", "reload", status=status)[0]
