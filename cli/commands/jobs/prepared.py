"""The process from which `raftlog jobs run` forks its jobs, and the modules that it imports."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final

from raftlog.base.system.fork_server import serve
from raftlog.clients.children.processes import raftlog_command

from ...__main__ import hide_pandas, main

if TYPE_CHECKING:
    from raftlog.pipelines.jobs.runtime.job_file import Job

COMMAND: Final = (sys.executable, "-P", "-m", "raftlog_cli.commands.jobs.prepared")
COMMON_MODULES: Final = (
    "confluent_kafka",
    "raftlog.pipelines.jobs.runtime.processes",
    "raftlog.pipelines.jobs.runtime.runner",
    "raftlog.base.protocol.messages",
    "raftlog.clients.registry.embedded",
    "raftlog_cli.commands.jobs.command",
    "raftlog_cli.commands.jobs.tasks",
    "raftlog_cli.main",
)
# By a key of the job. A job imports all else itself. Two modules must not be here: the import of
# deltalake starts a thread, and that of pyiceberg.catalog reads credentials.
MODULES: Final = {
    "capture": ("raftlog_cli.commands.capture", "raftlog.pipelines.jobs.capture.capture"),
    "http": ("raftlog_cli.commands.http",),
    "mirror": ("raftlog_cli.commands.mirror", "raftlog.pipelines.jobs.mirror.mirror"),
    "sink": (
        "raftlog_cli.commands.records.sink",
        "raftlog.pipelines.jobs.sink.patterns.pattern_sink",
        "numpy.ma",
    ),
    "sql": (
        "raftlog_cli.commands.records.sql",
        "raftlog.pipelines.jobs.query.steps",
        "raftlog.pipelines.jobs.query.target",
        "raftlog_cli.commands.records.follow_output",
        "confluent_kafka.admin",
        "numpy.ma",
        "pyarrow.dataset",
    ),
    "delta": ("pyarrow.dataset", "pyarrow.parquet"),
    "iceberg": ("pyiceberg.io.pyarrow", "pyiceberg.table"),
    "postgres": ("raftlog.pipelines.jobs.sink.postgres.store",),
}


def modules_of(job: Job) -> list[str]:
    return [*COMMON_MODULES, *(name for key in job.values for name in MODULES.get(key, ()))]


if __name__ == "__main__":
    hide_pandas()
    sys.argv[1:] = serve()[len(raftlog_command()) :]
    main()
