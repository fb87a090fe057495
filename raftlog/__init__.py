"""A Kafka cluster in Python, with Kafka's wire protocol, file formats and KRaft metadata log.

There are two kinds of logs. The metadata log is replicated by a Raft quorum of controllers. It
records the brokers, topics, partitions, leaders and in-sync replicas. The partition logs hold the
records. Each partition has one leader, and its followers fetch from it.

This is the map of the tree. A folder imports only from the folders below it in the map, and its own
`__init__.py` says what it holds and where to start reading. A package that is marked PURE in such a
list uses no clock, socket, file or task. docs/internals/architecture.md follows one failover
through Raft and replication. The commands are in cli/, beside this package.

    testing/      a whole cluster inside a test: pytest fixtures, virtual time, simulated faults
    ops/          runs, watches and repairs clusters: up, apply, doctor, console, chaos, restore
    pipelines/    moves and processes records: jobs, tables, workers
    clients/      clients of any Kafka cluster: admin operations, records, schemas
    node/         the broker, the controller and the Raft quorum; it imports only base/
    base/         what all share: Kafka's protocol, settings, text, the operating system

Beside these folders:

    api.py           `Admin`, which combines the clients with the doctor
    types.py         the public types that `Admin` takes and returns
    compile.py       builds the compiled modules
    build_hooks.py   writes the commit and some compiled modules into a wheel
    docs/            the manual

Three words are used throughout. `rng` is a source of random numbers. A decider is a pure function
that answers a request with the records to commit. A driver is a module outside node/core/ that does
the I/O which a pure module asks for.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from raftlog.api import Admin as Admin
    from raftlog.clients.connection.errors import AlreadyExists as AlreadyExists
    from raftlog.clients.connection.errors import ClientError as ClientError
    from raftlog.clients.connection.errors import InvalidArgument as InvalidArgument
    from raftlog.clients.connection.errors import NotAuthorized as NotAuthorized
    from raftlog.clients.connection.errors import NotFound as NotFound
    from raftlog.clients.connection.errors import Refused as Refused
    from raftlog.clients.connection.errors import Unreachable as Unreachable
    from raftlog.clients.records.record import JobRecord as JobRecord
    from raftlog.clients.records.record import Record as Record
    from raftlog.clients.records.record_file import RecordFile as RecordFile
    from raftlog.pipelines.tables.api import read as read
    from raftlog.pipelines.tables.api import write as write
    from raftlog.pipelines.workers.api import awork as awork
    from raftlog.pipelines.workers.api import work as work
    from raftlog.pipelines.workers.delays import Retry as Retry
    from raftlog.pipelines.workers.handlers import Reject as Reject

_ERRORS: Final = (
    "AlreadyExists",
    "ClientError",
    "InvalidArgument",
    "NotAuthorized",
    "NotFound",
    "Refused",
    "Unreachable",
)
_MODULES: Final = {
    "Admin": "api",
    "JobRecord": "clients.records.record",
    "Record": "clients.records.record",
    "RecordFile": "clients.records.record_file",
    "Reject": "pipelines.workers.handlers",
    "Retry": "pipelines.workers.delays",
    "awork": "pipelines.workers.api",
    "work": "pipelines.workers.api",
    **dict.fromkeys(_ERRORS, "clients.connection.errors"),
    **dict.fromkeys(("read", "write"), "pipelines.tables.api"),
}

__all__ = [
    "Admin",
    "AlreadyExists",
    "ClientError",
    "InvalidArgument",
    "JobRecord",
    "NotAuthorized",
    "NotFound",
    "Record",
    "RecordFile",
    "Refused",
    "Reject",
    "Retry",
    "Unreachable",
    "awork",
    "read",
    "work",
    "write",
]

if not TYPE_CHECKING:  # Type checkers report unknown names themselves.

    def __getattr__(name: str) -> Any:
        """Import a public name on first use, so that nodes and commands start without it."""
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)

    def __dir__() -> list[str]:
        """Let completion and `help` find the names that are not imported yet."""
        return sorted({*globals(), *_MODULES})
