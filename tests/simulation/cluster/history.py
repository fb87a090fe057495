"""Records what simulated clients did and saw, for ops/chaos/checking/histories.py to check."""

from __future__ import annotations

import asyncio
from typing import Any, NamedTuple

from raftlog.ops.chaos.checking.histories import Operation


class _Claim(NamedTuple):
    """Which member owns a partition, since when, and at least until when."""

    process: str
    since_s: float
    until_s: float


class Recorder:
    """The clients' operations in order of their start, in virtual time."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.operations: list[Operation] = []
        self.first_value = 0
        self.problems: list[str] = []  # What clients saw that no order of events can explain.
        self._producers: dict[tuple[int, int], str] = {}
        # The newest generation of each group in which a member got its assignment.
        self.generations: dict[str, int] = {}
        self._stamps: dict[tuple[str, int], int] = {}
        self._assigned: dict[tuple[str, int, str], str] = {}
        self._claims: dict[tuple[str, str], _Claim] = {}  # By group and partition.

    def _now_ns(self) -> int:
        return int(self._loop.time() * 1e9)

    def next_value(self) -> int:
        self.first_value += 1
        return self.first_value

    def invoke(self, f: str, process: str, **fields: Any) -> Operation:
        operation = Operation(len(self.operations), f, process, self._now_ns(), fields=fields)
        self.operations.append(operation)
        return operation

    def end(self, operation: Operation, outcome: str, **fields: Any) -> None:
        operation.outcome = outcome
        if outcome != "info":
            operation.end_ns = self._now_ns()
        operation.fields.update(fields)

    def report(self, problem: str) -> None:
        self.problems.append(f"clients: at {self._loop.time():.3f} s {problem}")

    def producer_given(self, process: str, producer: tuple[int, int]) -> None:
        """Check that no producer id and epoch is given out twice."""
        other = self._producers.setdefault(producer, process)
        if other != process:
            self.report(f"producer id and epoch {producer} were given to {other} and to {process}")
        self._producers[producer] = f"{process} before"

    def assigned(self, group: str, generation: int, process: str, partitions: list[str]) -> None:
        """Check that no partition belongs to two members in one generation."""
        self.generations[group] = max(generation, self.generations.get(group, -1))
        for partition in partitions:
            other = self._assigned.setdefault((group, generation, partition), process)
            if other != process:
                self.report(
                    f"{partition} is assigned to {other} and to {process} in generation "
                    f"{generation} of {group}"
                )

    def claim(self, group: str, process: str, partitions: list[str], *, until_s: float) -> None:
        """Record that a member owns partitions at least until `until_s`.

        Until then no other member may be assigned them.
        """
        now_s = self._loop.time()
        for partition in partitions:
            other = self._claims.get((group, partition))
            if other is not None and other.process == process:
                self._claims[group, partition] = other._replace(until_s=until_s)
                continue
            if other is not None and other.until_s > now_s:
                self.report(
                    f"{partition} of {group} was assigned to {process} while {other.process} "
                    f"owned it until {other.until_s:.3f} s"
                )
            self._claims[group, partition] = _Claim(process, now_s, until_s)

    def disclaim(self, group: str, process: str, partitions: list[str]) -> None:
        for partition in partitions:
            claim = self._claims.get((group, partition))
            if claim is not None and claim.process == process:
                del self._claims[group, partition]

    def owner_committed(
        self, group: str, process: str, partitions: list[str], *, asked_s: float
    ) -> None:
        """Check an accepted commit.

        No other member may have owned these partitions when the commit was sent.
        """
        for partition in partitions:
            other = self._claims.get((group, partition))
            if other is not None and other.process != process and other.since_s < asked_s:
                self.report(
                    f"{process} committed {partition} of {group}, "
                    f"which {other.process} had owned since {other.since_s:.3f} s"
                )

    def stamped(self, partition: str, base_offset: int, time_ms: int) -> None:
        """Check that all consumers see the same timestamp for a batch that the broker stamped."""
        before = self._stamps.setdefault((partition, base_offset), time_ms)
        if before != time_ms:
            self.report(
                f"the batch of {partition} at {base_offset} has timestamp {time_ms}, "
                f"it was {before} before"
            )

    def count(self, f: str, outcome: str) -> int:
        return sum(
            1 for operation in self.operations if operation.f == f and operation.outcome == outcome
        )
