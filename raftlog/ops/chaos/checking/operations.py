"""The operations of a recorded history, and how they are read from its lines.

`histories.py` describes the format.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from raftlog.base.errors import RaftlogError

OPERATIONS: Final = (
    "send",
    "poll",
    "reposition",
    "commit",
    "committed",
    "transaction",
    "final_read",
)
FOREVER: Final = float("inf")


class MalformedHistory(RaftlogError):
    """A line of the file is not a valid event."""


@dataclass(slots=True)
class Operation:
    """One operation. `end_ns` is infinite if it is not known whether it happened."""

    id: int
    f: str
    process: str
    start_ns: int
    outcome: str = "info"
    end_ns: float = FOREVER
    fields: dict[str, Any] = field(default_factory=dict)

    def describe(self) -> str:
        detail = ", ".join(
            f"{name}={value}" for name, value in self.fields.items() if name != "records"
        )
        return f"#{self.id} {self.process} {self.f} {self.outcome} [{detail}]"


@dataclass(frozen=True, slots=True)
class Anomaly:
    """An anomaly and the operations that prove it."""

    kind: str
    message: str
    proof: tuple[Operation, ...]


def parse(lines: Iterable[str]) -> list[Operation]:
    """Return the operations in the order of their start. Raises MalformedHistory."""
    operations: dict[int, Operation] = {}
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            event = json.loads(line)
            _apply_event(operations, event)
        except (ValueError, KeyError, TypeError) as error:
            raise MalformedHistory(f"line {number} is not a valid event: {error!r}") from None
    return list(operations.values())


def _apply_event(operations: dict[int, Operation], event: dict[str, Any]) -> None:
    operation_id = int(event.pop("id"))
    kind = event.pop("type")
    time_ns = int(event.pop("time_ns"))
    if kind == "invoke":
        if operation_id in operations:
            raise ValueError(f"operation {operation_id} is invoked twice")
        operation = operations[operation_id] = Operation(
            operation_id, event.pop("f"), str(event.pop("process")), time_ns, fields=event
        )
        if operation.f not in OPERATIONS:
            raise ValueError(f"there is no operation {operation.f!r}")
        _validate(operation)
        return
    if kind not in ("ok", "fail", "info"):
        raise ValueError(f"unknown type {kind!r}")
    operation = operations[operation_id]
    operation.outcome = kind
    operation.end_ns = FOREVER if kind == "info" else time_ns
    operation.fields.update(
        {name: value for name, value in event.items() if name not in ("f", "process")}
    )
    _validate(operation)


def _validate(operation: Operation) -> None:
    """Raise ValueError or KeyError if a field is missing or has a wrong type."""
    fields = operation.fields
    if operation.f == "send":
        _require(fields["partition"], str)
        _require(fields["value"], str | int | float)
        _require(fields.get("offset", -1), int)
        _require(fields.get("transaction", -1), int)
        partition, offset = fields.get("copy_of", ("", -1))
        _require(partition, str)
        _require(offset, int)
    elif operation.f == "commit" or (operation.f == "committed" and operation.outcome == "ok"):
        _require(fields["group"], str)
        for partition, offset in _require(fields["offsets"], dict).items():
            _require(partition, str)
            _require(offset, int)
    elif operation.f == "final_read":
        _require(fields["partition"], str)
    if operation.f in ("poll", "final_read") and operation.outcome == "ok":
        for partition, offset, value in _require(fields.get("records", []), list):
            _require(partition, str)
            _require(offset, int)
            _require(value, str | int | float)


def _require(value: Any, kind: Any) -> Any:
    if not isinstance(value, kind):
        raise ValueError(f"{value!r} is not {getattr(kind, '__name__', kind)}")
    return value


@dataclass(frozen=True, slots=True)
class FinalRead:
    """The records of a partition at the end."""

    operation: Operation
    values: dict[int, Any]

    def lacks(self, offset: int, value: Any) -> bool:
        """True if `value` is missing at `offset`.

        An offset before the first record does not count, because retention may have deleted it.
        """
        return self.values.get(offset) != value and offset >= min(self.values, default=0)


class View:
    """Indexes of a history that several checks use."""

    def __init__(self, operations: list[Operation]) -> None:
        self.operations = operations
        self.sends = [operation for operation in operations if operation.f == "send"]
        self.send_of = {
            (send.fields["partition"], send.fields["value"]): send for send in self.sends
        }
        # By partition, offset and value: the first operation that read it.
        self.read: dict[str, dict[int, dict[Any, Operation]]] = defaultdict(
            lambda: defaultdict(dict)
        )
        # By operation id: its index in the history.
        self.position = {operation.id: number for number, operation in enumerate(operations)}
        self.finals: dict[str, list[FinalRead]] = defaultdict(list)
        for operation in operations:
            if operation.f in ("poll", "final_read") and operation.outcome == "ok":
                for partition, offset, value in self.records_of(operation):
                    self.read[partition][offset].setdefault(value, operation)
            if operation.f == "final_read" and operation.outcome == "ok":
                self.finals[operation.fields["partition"]].append(
                    FinalRead(
                        operation,
                        {offset: value for _, offset, value in self.records_of(operation)},
                    )
                )

    @staticmethod
    def records_of(operation: Operation) -> Iterator[tuple[str, int, Any]]:
        yield from operation.fields.get("records", ())

    def log(self, partition: str) -> Iterator[tuple[int, Any, Operation]]:
        """Yield (offset, value, reader) for everything read from a partition, by offset."""
        for offset in sorted(self.read[partition]):
            for value, reader in self.read[partition][offset].items():
                yield offset, value, reader
