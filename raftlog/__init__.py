"""A Kafka cluster in Python: Kafka's wire protocol, Kafka's data-directory format and KRaft's
metadata log.

Two logs carry everything. The metadata log is replicated by a Raft quorum of controllers. It says
which brokers, topics, partitions, leaders and in-sync replicas there are. The partition logs hold
the records. Each partition has one leader, and its followers fetch from it.

The map of this tree. Imports go downward only. Modules marked PURE decide without clock, socket,
file or task.

  The tools: clients of any Kafka cluster, each usable from Python. A node imports none of them.
    testing/      a whole cluster inside a test: pytest fixtures, virtual time, simulated network
                  and disk
    console/      the pages in the browser
    chaos/        scenarios, faults and reports, with real processes
    api.py        `Admin`, which joins the families of admin/ with the records and the doctor
    types.py      the public names of what `Admin` takes and returns
    doctor/       what is wrong with a cluster or a directory
    tables/       topics as Arrow tables: `read` and `write`, SQL, Parquet and CSV files
    local/        prepares and runs nodes on this machine
    datadir/      the files of a node: dump, migrate, recover, restore
    restore/      a new cluster from an archive
    records/      reads and sends records; the one codec for Avro, Protobuf and JSON Schema
    registry/     the schema registry, over the topic `_schemas`
    admin/        typed questions and changes; plans for moves
    client/       connections, logins, finding leaders and coordinators

  The node, and the ground for both.
    server/       a node put together: node.py (start to stop), apis/ (one family of APIs per file),
                  dispatch/ (how requests reach them)
    broker/       what a broker does: replication/ (the partitions it hosts), repair/ (their
                  damage), transactions/ (between brokers), coordinators/ (groups, transactions),
                  sharing/ (records for share groups), cluster/ (registration, metadata)
    controller/   the controller: controller.py (the state machine of the quorum), decisions.py
                  (from a decision to its commit)
    quorum/       consensus on the metadata log: quorum.py (its interface), voter.py, engine/
                  (Raft), disk/ (the journal)
    network/      sockets, TLS and logins: connection.py (server side), peers.py (client side),
                  listener.py
    storage/      the disk: manager.py (all logs of a node), log.py (one partition), segment.py,
                  files.py (opens all files)
    core/         PURE decisions: metadata/ (records, image), controller/, replication/,
                  coordinators/, sharing/, log/, security/, telemetry/
    protocol/     PURE bytes to values: messages.py (any API), produce.py and fetch.py (by hand),
                  batches.py, declarations.py (record types)
    config/       settings of a node, a topic, a group
    text/         the door for text from files and people: encodings, property files, times,
                  addresses
    system/       what differs between Linux, macOS and Windows
    environment.py  clock, random numbers, disk and network, passed as arguments
    background.py   background tasks                slices.py         long computations in small steps
    ids.py          names for integers            errors.py         exceptions, each with its Kafka error code
    codes.py        the numbers of APIs and errors
    backoff.py      exponential backoff for retries
    compile.py      compiles the hot modules, which is optional    compiled.py       lets a node use the result
    extras.py       packages that only some features need
    version.py      the version and the commit; build_hooks.py writes the commit into a wheel

Words of this tree: `rng` is a source of random numbers. A `decider` is a pure function that answers
a request with the records to commit. A `driver` is the module outside `core` that does the work
which a pure module asks for.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from raftlog.api import Admin as Admin
    from raftlog.client.errors import AlreadyExists as AlreadyExists
    from raftlog.client.errors import ClientError as ClientError
    from raftlog.client.errors import InvalidArgument as InvalidArgument
    from raftlog.client.errors import NotAuthorized as NotAuthorized
    from raftlog.client.errors import NotFound as NotFound
    from raftlog.client.errors import Refused as Refused
    from raftlog.client.errors import Unreachable as Unreachable
    from raftlog.records.record import Record as Record
    from raftlog.records.record_file import RecordFile as RecordFile
    from raftlog.tables.api import read as read
    from raftlog.tables.api import write as write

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
    "Record": "records.record",
    "RecordFile": "records.record_file",
    **dict.fromkeys(_ERRORS, "client.errors"),
    **dict.fromkeys(("read", "write"), "tables.api"),
}

__all__ = [
    "Admin",
    "AlreadyExists",
    "ClientError",
    "InvalidArgument",
    "NotAuthorized",
    "NotFound",
    "Record",
    "RecordFile",
    "Refused",
    "Unreachable",
    "read",
    "write",
]

if not TYPE_CHECKING:  # Type checkers report unknown names themselves.

    def __getattr__(name: str) -> Any:
        """Import a name when it is used: nodes and commands import this package, too."""
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)

    def __dir__() -> list[str]:
        """Let completion and `help` find the names that are not imported yet."""
        return sorted({*globals(), *_MODULES})
