"""The private request with which nodes compare their clocks, and their report to `raftlog doctor`.

Only controllers advertise the request. The report is JSON in a read-only broker config.
All times are in ms since the Unix epoch, unless they say otherwise.
"""

# Do not add `from __future__ import annotations`: the field types are read at run time.

from dataclasses import dataclass, field
from typing import ClassVar, Final

import msgspec

from raftlog.base.protocol.json_report import JsonReport

CONFIG_NAME: Final = "raftlog.clock"
TOLERANCE_MS: Final = 2_000  # Clocks that differ by no more than this agree.
UNKNOWN_MS: Final = -1


@dataclass(frozen=True, kw_only=True)
class CompareClocksRequest:
    __flexible__: ClassVar[bool] = True
    node_id: int = field(metadata={"kafka_type": "int32"})
    # Nodes on the same machine share one vote. A node with an empty name has its own vote.
    machine: str = field(metadata={"kafka_type": "string"})
    machine_ms: int = field(metadata={"kafka_type": "int64"})
    # The current time, derived from the last time that a majority confirmed, or UNKNOWN_MS.
    confirmed_ms: int = field(metadata={"kafka_type": "int64"})
    # An estimate of the controller's monotonic clock, derived from its last response.
    controller_ms: int = field(metadata={"kafka_type": "int64"})


@dataclass(frozen=True, kw_only=True)
class WrongClock:
    __flexible__: ClassVar[bool] = True
    node_id: int = field(metadata={"kafka_type": "int32"})
    ahead_ms: int = field(metadata={"kafka_type": "int64"})  # Negative if it is behind.


@dataclass(frozen=True, kw_only=True)
class CompareClocksResponse:
    __flexible__: ClassVar[bool] = True
    error_code: int = field(metadata={"kafka_type": "error_code"})
    # The controller's monotonic clock.
    controller_ms: int = field(metadata={"kafka_type": "int64"}, default=0)
    # The machines that have voted. 0 if this request was late and did not count: send another one.
    machine_count: int = field(metadata={"kafka_type": "int32"}, default=0)
    # The right time is between these two. They are equal if the votes leave no doubt.
    earliest_ms: int = field(metadata={"kafka_type": "int64"}, default=0)
    latest_ms: int = field(metadata={"kafka_type": "int64"}, default=0)
    wrong_clocks: tuple[WrongClock, ...] = ()


class ClockReport(JsonReport, frozen=True):
    """What a broker knows about the clocks in the cluster.

    `ahead_ms` has, by node id, how far each wrong clock is ahead of the cluster's time.
    If no majority agrees, `is_confirmed` is False, and the cluster's time is the later one.
    """

    is_confirmed: bool = False
    ahead_ms: dict[int, int] = msgspec.field(default_factory=dict)
    now_ms: int | None = None  # The time that the broker uses.
    delay_ms: int = 0  # The stops and jumps of the clock that deletion by age still ignores.
    lacks_majority: bool = False  # True if that delay also applies to new data.

    def format(self) -> str:
        return msgspec.json.encode(self).decode()
