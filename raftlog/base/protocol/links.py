"""The private requests with which faults are found: see node/core/controller/judge.py.

A broker answers RaftlogProbe, but does not advertise it: some clients fail at an unknown API. It
names PROBES_FEATURE in its registration instead. Controllers advertise RaftlogReportLinks.
"""

# Do not add `from __future__ import annotations`: the field types are read at run time.

import uuid
from dataclasses import field
from typing import ClassVar, Final

from raftlog.base.protocol.schema_modules import fields_only

VERSION: Final = 0


@fields_only
class ProbeRequest:
    """A broker checks its link to another broker."""

    __flexible__: ClassVar[bool] = True
    broker_id: int = field(metadata={"kafka_type": "int32"})
    padding: bytes = field(metadata={"kafka_type": "bytes"})  # The response repeats it.


@fields_only
class ProbeResponse:
    __flexible__: ClassVar[bool] = True
    error_code: int = field(metadata={"kafka_type": "error_code"})
    # The end of the receiver's metadata, and whether the sender is fenced in that metadata.
    metadata_offset: int = field(metadata={"kafka_type": "int64"})
    is_fenced: bool = field(metadata={"kafka_type": "bool"})
    padding: bytes = field(metadata={"kafka_type": "bytes"})


@fields_only
class SuspectLink:
    __flexible__: ClassVar[bool] = True
    target_id: int = field(metadata={"kafka_type": "int32"})
    silent_ms: int = field(metadata={"kafka_type": "int64"})
    is_broken: bool = field(metadata={"kafka_type": "bool"})


@fields_only
class ReportedDisk:
    """The fields of `DiskFacts`, in node/core/progress.py."""

    __flexible__: ClassVar[bool] = True
    directory_id: uuid.UUID = field(metadata={"kafka_type": "uuid"})
    is_full: bool = field(metadata={"kafka_type": "bool"})
    has_room: bool = field(metadata={"kafka_type": "bool"})
    stalled_ms: int = field(metadata={"kafka_type": "int64"})
    delays_writes: bool = field(metadata={"kafka_type": "bool"})
    has_recent_flush: bool = field(metadata={"kafka_type": "bool"})
    median_flush_ms: int = field(metadata={"kafka_type": "int64"})
    mean_flush_ms: int = field(metadata={"kafka_type": "int64"})
    latest_flush_ms: int = field(metadata={"kafka_type": "int64", "tag": 0}, default=0)


@fields_only
class ReportedWait:
    """The fields of `Wait` and of its `Route`, in node/core/progress.py."""

    __flexible__: ClassVar[bool] = True
    peer: int = field(metadata={"kafka_type": "int32"})
    own_directory: uuid.UUID = field(metadata={"kafka_type": "uuid"})
    peer_directory: uuid.UUID = field(metadata={"kafka_type": "uuid"})
    is_in_sync: bool = field(metadata={"kafka_type": "bool"})
    mean_ms: int = field(metadata={"kafka_type": "int64"})
    is_slow: bool = field(metadata={"kafka_type": "bool"})
    load_bytes_per_s: int = field(metadata={"kafka_type": "int64"})


@fields_only
class ReportLinksRequest:
    """A broker names all its links that are late, broken or on probation.

    Releases up to 0.7.0 neither send nor read the tagged fields, and 0.8.0 only tags 0 to 2.
    """

    __flexible__: ClassVar[bool] = True
    broker_id: int = field(metadata={"kafka_type": "int32"})
    broker_epoch: int = field(metadata={"kafka_type": "int64"})
    links: tuple[SuspectLink, ...]
    # True once after heartbeats were lost, if the broker kept running and found a link silent.
    has_outlived_a_cut: bool = field(metadata={"kafka_type": "bool"})
    # All online log directories, if one is suspect, a wait is slow, or the controller has asked.
    disks: tuple[ReportedDisk, ...] = field(metadata={"tag": 0}, default=())
    # The end of the broker's metadata, and how many partitions it leads according to that.
    metadata_offset: int = field(metadata={"kafka_type": "int64", "tag": 1}, default=-1)
    leading_count: int = field(metadata={"kafka_type": "int32", "tag": 2}, default=0)
    # These are sent with the disks: the waits of writes, and the round trips of probes.
    waits: tuple[ReportedWait, ...] = field(metadata={"tag": 3}, default=())
    probes: tuple[ReportedWait, ...] = field(metadata={"tag": 4}, default=())
    is_overloaded: bool = field(metadata={"kafka_type": "bool", "tag": 5}, default=False)


@fields_only
class ReportLinksResponse:
    __flexible__: ClassVar[bool] = True
    error_code: int = field(metadata={"kafka_type": "error_code"})
    metadata_offset: int = field(metadata={"kafka_type": "int64"})  # The committed end.
    session_timeout_ms: int = field(metadata={"kafka_type": "int64"})
    # True if a link between two other brokers is broken, so that ISRs need the sender at once.
    must_rejoin: bool = field(metadata={"kafka_type": "bool"})
    # True if the sender must send its clients away until its metadata reaches `metadata_offset`.
    must_isolate: bool = field(metadata={"kafka_type": "bool", "tag": 0}, default=False)
