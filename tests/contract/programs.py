"""The programs that run in the processes of the readers."""

from __future__ import annotations

import json
import os
import signal
import threading
import time
import warnings
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, redirect_stdout, suppress
from pathlib import Path
from typing import Any, Final

from raftlog_cli.main import run

import raftlog
from raftlog.pipelines.jobs.runtime.processes import JOB_VARIABLE, Start
from tests.waiting import WAIT_S

type Keys = Mapping[str, str | bool]  # A table of jobs.toml. The first key is the kind.

REJECTED_ID: Final = 3
WAITING_ID: Final = 4
SLOW_SUFFIX: Final = ".slow"  # A worker is slow while its file of handled keys has such a sibling.
SLOW_S: Final = 0.5


def job(name: str, keys: Keys, servers: str) -> int:
    """Be the process that `raftlog jobs run` starts for a job."""
    values = {key: value if value is True else [value] for key, value in keys.items()}
    fields = {"name": name, "kind": next(iter(keys)), "values": values}
    start = Start(crash=None, probation_s=0, has_home=False, parent_id=os.getppid())
    os.environ[JOB_VARIABLE] = json.dumps([fields, *start])
    return run(["jobs", "run", "jobs.toml", f"--job={name}", "-b", servers, f"--timeout={WAIT_S}"])


def command(name: str, keys: Keys, servers: str) -> int:
    """Run the plain command that has the options of a job."""
    (kind, subject), *options = keys.items()
    words = [kind, subject, f"--timeout={WAIT_S}"]
    if kind != "mirror":
        words += ["-b", servers]
    if kind == "capture" or subject.endswith("*"):
        words += ["--name", name]
    for key, value in options:
        if key == "tables":
            words.append(value)
        else:
            words.append(f"--{key}" if value is True else f"--{key}={value}")
    return run(words)


def command_into(output: Path, *words: str) -> int:
    """Run a command, and keep its standard output apart from the log."""
    with output.open("w", encoding="utf-8") as file, redirect_stdout(file):
        return run(list(words))


def consumer(group: str, topic: str, servers: str, handled: Path, *, follow: bool) -> int:
    def interrupt(*_: object) -> None:
        signal.signal(signal.SIGTERM, lambda *_: None)
        raise KeyboardInterrupt

    warnings.simplefilter("always", RuntimeWarning)
    try:
        with suppress(KeyboardInterrupt), raftlog.Admin(servers, timeout_s=WAIT_S) as admin:
            signal.signal(signal.SIGTERM, interrupt)
            with closing(admin.consume(topic, group=group, follow=follow)) as records:
                for record in records:
                    _note(record, handled)
    except raftlog.ClientError as error:
        print(error)
        return 1
    return 0


def worker(
    group: str, topic: str, servers: str, handled: Path, *, puts_off: bool = False, **modes: bool
) -> int:
    def handle(record: Any) -> None:
        if handled.with_suffix(SLOW_SUFFIX).exists():
            time.sleep(SLOW_S)
        if puts_off and record.attempt == 1:
            raise raftlog.Retry(after_s=0.3)
        _note(record, handled)
        if puts_off and int(record.key) == WAITING_ID:
            raise raftlog.Retry(after_s=30 * 86_400)
        if int(record.key) == REJECTED_ID:
            raise raftlog.Reject("declined")

    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    options = {"group": group, "stop": stop, "bootstrap_servers": servers, "timeout_s": WAIT_S}
    try:
        with ThreadPoolExecutor() as pool:  # In the main thread, a second signal would force it.
            pool.submit(raftlog.work, topic, handle, **options, **modes).result()
    except raftlog.ClientError as error:
        print(error)
        return 1
    return 0


def _note(record: raftlog.Record, handled: Path) -> None:
    with handled.open("ab") as file:
        file.write(record.key + b"\n")
