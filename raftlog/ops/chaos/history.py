"""Writes the history of a chaos run, and reads it while it grows.

raftlog.ops.chaos.checking.histories describes the format. Many processes append to the same file,
each line with one write, so that lines are never mixed. All of them use the machine's monotonic
clock.
"""

from __future__ import annotations

import json
import re
import statistics
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from raftlog.base.system.terminal import append_whole, open_appending

# The operations and values of process N start at N times this number.
IDS_PER_PROCESS: Final = 10**9
READ_BYTES_MAX: Final = 1 << 20
LATENCY_SLOTS_PER_S: Final = 10


class Recorder:
    """Records the operations of one process."""

    def __init__(self, path: str, *, process: str, number: int) -> None:
        self.process = process
        self._file = open_appending(path)
        self._next_id = number * IDS_PER_PROCESS

    def invoke(self, f: str, **fields: Any) -> int:
        """Record the start of an operation. Returns its id."""
        operation_id = self._take_id()
        self._write([self._invocation(operation_id, f, time.monotonic_ns(), fields)])
        return operation_id

    def end(self, operation_id: int, kind: str, **fields: Any) -> None:
        """Record the end of an operation.

        `kind` is "ok", "fail" (it did not happen) or "info" (it may have happened).
        """
        self._write([{"id": operation_id, "type": kind, "time_ns": time.monotonic_ns(), **fields}])

    def whole(
        self,
        f: str,
        *,
        began_ns: int,
        kind: str = "ok",
        fields: dict[str, Any] | None = None,
        **result: Any,
    ) -> None:
        """Record an operation that has already ended."""
        operation_id = self._take_id()
        ended = {"id": operation_id, "type": kind, "time_ns": time.monotonic_ns(), **result}
        self._write([self._invocation(operation_id, f, began_ns, fields or {}), ended])

    def reposition(self) -> None:
        self.whole("reposition", began_ns=time.monotonic_ns())

    def _take_id(self) -> int:
        operation_id = self._next_id
        self._next_id = self._next_id + 1
        return operation_id

    def _invocation(
        self, operation_id: int, f: str, time_ns: int, fields: dict[str, Any]
    ) -> dict[str, Any]:
        return {
            "id": operation_id,
            "type": "invoke",
            "f": f,
            "process": self.process,
            "time_ns": time_ns,
            **fields,
        }

    def _write(self, events: Sequence[dict[str, Any]]) -> None:
        append_whole(
            self._file,
            "".join(json.dumps(event, separators=(",", ":")) + "\n" for event in events).encode(),
        )


class RackReads:
    """What the consumers in racks have read, and from which followers.

    Times are in ns, as in the history.
    """

    def __init__(self) -> None:
        self.from_followers = 0  # Records.
        # By rack and partition: the times of polls with records.
        self._read_ns: dict[tuple[str, str], list[int]] = defaultdict(list)
        # By rack and partition: the last follower and the time.
        self._followed: dict[tuple[str, str], tuple[int, int]] = {}

    def take(self, event: dict[str, Any]) -> None:
        """Record the end event of a poll."""
        rack = event["rack"]
        time_ns = event["time_ns"]
        for partition in {partition for partition, _, _ in event["records"]}:
            self._read_ns[rack, partition].append(time_ns)
        for partition, (node_id, count) in event["from_followers"].items():
            self.from_followers += count
            self._followed[rack, partition] = (node_id, time_ns)

    def followers(self, *, since_ns: int) -> Counter[int]:
        """Return for each follower the number of partitions that consumers have read from it."""
        return Counter(
            node_id for node_id, time_ns in self._followed.values() if time_ns >= since_ns
        )

    def have_all_read(
        self, racks: Sequence[str], partitions: Sequence[str], *, since_ns: int
    ) -> bool:
        """True if each rack has read from each partition since this time."""
        return all(
            max(self._read_ns[rack, partition], default=0) >= since_ns
            for rack in racks
            for partition in partitions
        )

    def longest_silence_s(
        self, racks: Sequence[str], partitions: Sequence[str], *, since_ns: int
    ) -> float:
        """The longest time in which a rack read nothing from a partition."""
        end_ns = time.monotonic_ns()
        return max(
            _longest_gap_s(self._read_ns[rack, partition], since_ns=since_ns, end_ns=end_ns)
            for rack in racks
            for partition in partitions
        )


class ClientPauses:
    """When each client has written to or read from each partition.

    One quick client must not hide that another is stuck. The members of a group count as one
    client, because partitions move between them. Copiers are left out.
    """

    def __init__(self) -> None:
        self.processes: set[str] = set()  # Those that have sent or read a record.
        self._open: dict[int, tuple[str, str | None]] = {}  # The client, and a send's partition.
        self._times_ns: dict[tuple[str, str], list[int]] = defaultdict(list)

    def take(self, event: dict[str, Any]) -> None:
        if event["type"] == "invoke":
            # A name such as "rd-member-2.7" ends with the numbers of the member and the process.
            client = re.sub(
                r"(member|consumer|copier)-\d+$", r"\1", event["process"].partition(".")[0]
            )
            if event["f"] in ("send", "poll") and not client.endswith("copier"):
                self._open[event["id"]] = client, event.get("partition")
                self.processes.add(event["process"])
        elif (began := self._open.pop(event["id"], None)) and event["type"] == "ok":
            client, written = began
            for partition in {written} if written else {name for name, *_ in event["records"]}:
                self._times_ns[client, partition].append(event["time_ns"])

    def longest(self, *, since_ns: int, end_ns: int, prefix: str = "") -> tuple[float, str]:
        """Return the longest pause in seconds, and whose it was, among the names with a prefix."""
        pauses = (
            (_longest_gap_s(times, since_ns=since_ns, end_ns=end_ns), f"{client} on {partition}")
            for (client, partition), times in self._times_ns.items()
            if client.startswith(prefix)
        )
        return max(pauses, default=(0.0, "no client"))


class HistoryReader:
    """Reads the growing history, and keeps the rates and times of acknowledged writes."""

    def __init__(self, path: Path, pauses: ClientPauses | None = None) -> None:
        self._pauses = pauses
        self._path = path
        self._position = 0
        self._partial_line = b""
        # The open sends by operation id: partition, start time, and whether acks=all.
        self._sends: dict[int, tuple[str, int, bool]] = {}
        self.unsure = 0
        self.rack_reads = RackReads()
        # Acknowledged writes in each second of the monotonic clock.
        self.per_second: dict[int, int] = defaultdict(int)
        # The latencies of the writes with acks=all, by the slot of that clock in which they began.
        self.latencies_s: dict[int, list[float]] = defaultdict(list)
        # By partition: start and end (ns) of each write with acks=all.
        self._acks_all_writes: dict[str, list[tuple[int, int]]] = defaultdict(list)

    def read_new(self) -> None:
        for event in self._events():
            if self._pauses is not None:
                self._pauses.take(event)
            kind = event["type"]
            f = event.get("f")
            if kind == "invoke" and f == "send":
                self._sends[event["id"]] = (
                    event["partition"],
                    event["time_ns"],
                    event.get("acks", "all") == "all",
                )
            elif kind != "invoke" and (send := self._sends.pop(event["id"], None)) is not None:
                if kind == "ok":
                    self.per_second[event["time_ns"] // 10**9] += 1
                    partition, began_ns, is_acks_all = send
                    if is_acks_all:
                        self._acks_all_writes[partition].append((began_ns, event["time_ns"]))
                        slot = began_ns * LATENCY_SLOTS_PER_S // 10**9
                        self.latencies_s[slot].append((event["time_ns"] - began_ns) / 10**9)
                elif kind == "info":
                    self.unsure += 1
            elif "rack" in event:
                self.rack_reads.take(event)

    def resumed_ns(self, partition: str, *, after_ns: int) -> int | None:
        """Return the first acknowledgement time of the acks=all writes begun after `after_ns`.

        Returns None if there is none yet.
        """
        # The list is almost in the order of time, so its last part is enough.
        times = [
            ended
            for began, ended in reversed(self._acks_all_writes[partition][-5000:])
            if began >= after_ns
        ]
        return min(times, default=None)

    def slow_for_s(self, *, since_ns: int, end_ns: int, slow_s: float) -> int | None:
        """Return after how many seconds writes with acks=all were quick again, and stayed so.

        A second is slow if a partition's median write took `slow_s` or longer. So one slow
        partition counts, and a short stall of the machine does not. Returns None if the last whole
        second before `end_ns` was slow.
        """
        seconds = (end_ns - since_ns) // 10**9
        latencies_s: dict[tuple[int, str], list[float]] = defaultdict(list)
        for partition, writes in self._acks_all_writes.items():
            for write in writes:
                second = (write[0] - since_ns) // 10**9
                if 0 <= second < seconds:
                    latencies_s[second, partition].append(_length_s(write))
        slow = (key[0] for key, each in latencies_s.items() if statistics.median(each) >= slow_s)
        slow_for_s = max(slow, default=-1) + 1
        return slow_for_s if slow_for_s < seconds else None

    def longest_silence_s(self, partitions: Sequence[str], *, since_ns: int) -> float:
        """The longest time in which a partition acknowledged no write with acks=all."""
        return _length_s(self.longest_silence_ns(partitions, since_ns=since_ns))

    def longest_silence_ns(self, partitions: Sequence[str], *, since_ns: int) -> tuple[int, int]:
        """Return the start and the end of that time."""
        end_ns = time.monotonic_ns()
        gaps = (
            _longest_gap_ns(
                (ended for _, ended in self._acks_all_writes[partition]),
                since_ns=since_ns,
                end_ns=end_ns,
            )
            for partition in partitions
        )
        return max(gaps, key=_length_s)

    def _events(self) -> Iterator[dict[str, Any]]:
        try:
            file = self._path.open("rb")
        except FileNotFoundError:
            return
        with file:
            file.seek(self._position)
            while block := file.read(READ_BYTES_MAX):
                self._position += len(block)
                *lines, self._partial_line = (self._partial_line + block).split(b"\n")
                yield from map(json.loads, lines)


def _longest_gap_s(times_ns: Iterable[int], *, since_ns: int, end_ns: int) -> float:
    return _length_s(_longest_gap_ns(times_ns, since_ns=since_ns, end_ns=end_ns))


def _longest_gap_ns(times_ns: Iterable[int], *, since_ns: int, end_ns: int) -> tuple[int, int]:
    times = [
        since_ns,
        *sorted(time_ns for time_ns in times_ns if since_ns <= time_ns <= end_ns),
        end_ns,
    ]
    return max(pairwise(times), key=_length_s)


def _length_s(gap_ns: tuple[int, int]) -> float:
    start_ns, end_ns = gap_ns
    return (end_ns - start_ns) / 10**9
