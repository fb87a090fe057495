"""The private request with which nodes compare their clocks, and their report to `raftlog doctor`.

Only controllers advertise the request. The report travels as the one in aside_report.py does.
All times are in ms since the Unix epoch, unless they say otherwise.
"""

# Without `from __future__ import annotations`: the types of the fields are read.

from dataclasses import dataclass, field
from typing import ClassVar, Final

import msgspec

CONFIG_NAME: Final = "raftlog.clock"
TOLERANCE_MS: Final = 2_000  # Clocks that differ by no more than this agree.
UNKNOWN_MS: Final = -1


@dataclass(frozen=True, kw_only=True)
class CompareClocksRequest:
    __flexible__: ClassVar[bool] = True
    node_id: int = field(metadata={"kafka_type": "int32"})
    # Nodes with the same name have one vote. An empty name is a machine of its own.
    machine: str = field(metadata={"kafka_type": "string"})
    machine_ms: int = field(metadata={"kafka_type": "int64"})
    # The present time by what a majority has told this node earlier, or UNKNOWN_MS.
    confirmed_ms: int = field(metadata={"kafka_type": "int64"})
    # What the controller's monotonic clock should show now, by its last response.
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


class ClockReport(msgspec.Struct, frozen=True):
    """`ahead_ms` has the nodes whose machines differ from the cluster's time, by their ids.

    If no majority agrees, `is_confirmed` is False, and the cluster's time is the later one.
    """

    is_confirmed: bool = False
    ahead_ms: dict[int, int] = {}
    now_ms: int | None = None  # The time that the broker uses.

    def format(self) -> str:
        return msgspec.json.encode(self).decode()

    @classmethod
    def parse(cls, text: str) -> "ClockReport":
        """Raises ValueError."""
        try:
            return msgspec.json.decode(text, type=cls)
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from None
