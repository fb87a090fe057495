"""Checks a recorded history of client operations for lost, repeated, changed and reordered records.

A history can be recorded from any Kafka cluster. It is a file of JSON lines, one for each event:

    {"id": 7, "type": "invoke", "f": "send", "process": "p1", "time_ns": 10,
     "partition": "orders-0", "value": 42, "acks": "all", "ordered": true, "idempotent": true}
    {"id": 7, "type": "ok", "time_ns": 25, "offset": 3}

`id` connects the `invoke` of an operation with its end. The end is `ok`, `fail` (it surely did not
happen) or `info` (it may have happened, for example after a timeout). An operation without an end
counts as `info`. `time_ns` never decreases within a history. The operations `f` are:

    send       a value to a partition. Each value, a string or a number, is used once in a history.
               `ok` has the offset, except with acks=0. `acks` is "all" (the default), "1" or "0".
               `ordered` means that the sends of this process to a partition must keep their order,
               `idempotent` that there must be no duplicates. `copy_of` is [partition, offset] of
               the record that a program has read and copied.
    poll       `ok` has "records": [[partition, offset, value], ...]. Some consumer must read each
               partition from its start.
    reposition the consumer got other partitions or changed its position. Its next poll may start
               anywhere.
    commit     "group", "offsets": {partition: offset}.
    committed  reads the offsets of a group. `ok` has "group" and "offsets", with -1 for a partition
               without an offset.
    transaction has the sends and commits whose field "transaction" is its `id`. `ok` means that it
               was committed, `fail` that it was aborted. All reads of its partitions must be
               read_committed, and reads of its group's offsets must be stable.
    final_read "partition". `ok` has "records": the whole partition, read after all faults have
               ended.

These anomalies are found, each with the operations that prove it:

    lost_write              a record was acknowledged with acks=all, or read, and is missing now
    unwritten_read          a record was read that nobody sent, or whose send failed
    aborted_read            a record of an aborted transaction was read
    torn_transaction        some records of a transaction were read, and others are missing
    copied_twice            a partition has two copies of a record of another one
    not_copied              a partition is copied to another one, where one of its records is
                            missing
    duplicate               a record of an idempotent producer has two offsets
    inconsistent_offset     an offset has two values, or a record has another offset than was
                            acknowledged
    misordered              records of an ordered process have changed their order
    nonmonotonic_send       a later send of an ordered process got a smaller offset
    nonmonotonic_poll       a consumer went back or read an offset again, without a reposition
    poll_skip               a consumer left out an offset that others read
    group_offset_lost       a group has an offset that was not committed last
    group_offset_moved_back a group has an offset from an earlier commit

The check also counts the acknowledged records that are missing, for acks=all and for acks=1. A loss
with acks=1 is no anomaly, unless a consumer has read the record. But `chaos run` reports each such
loss as lost_write if its cluster answers acks=1 like acks=all, as raftlog does by default.

Histories of compacted topics can't be checked. Records before the first one of the final read may
have been deleted, so they are not reported as missing.

Source: Jepsen's Kafka workload. Its transactions are checked for cycles, those here for atomicity.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from raftlog.ops.chaos.checking import transactions
from raftlog.ops.chaos.checking.operations import (
    FOREVER,
    OPERATIONS,
    Anomaly,
    FinalRead,
    MalformedHistory,
    Operation,
    View,
    parse,
)

__all__ = [
    "ANOMALIES",
    "OPERATIONS",
    "Anomaly",
    "MalformedHistory",
    "Operation",
    "Verdict",
    "check",
    "parse",
]

ANOMALIES: Final = (
    "lost_write",
    "unwritten_read",
    "aborted_read",
    "torn_transaction",
    "copied_twice",
    "not_copied",
    "duplicate",
    "inconsistent_offset",
    "misordered",
    "nonmonotonic_send",
    "nonmonotonic_poll",
    "poll_skip",
    "group_offset_lost",
    "group_offset_moved_back",
)


@dataclass(frozen=True, slots=True)
class Losses:
    """How many of the acknowledged records are missing."""

    lost: int = 0
    acknowledged: int = 0


@dataclass(frozen=True, slots=True)
class Verdict:
    anomalies: tuple[Anomaly, ...]
    operations: int
    sends_acknowledged: int
    records_read: int
    acks_all: Losses = Losses()
    acks_1: Losses = Losses()
    may_lose_acks_1: bool = True  # If not, each of these losses is an anomaly.

    @property
    def is_clean(self) -> bool:
        return not self.anomalies

    @property
    def has_tolerated_losses(self) -> bool:
        return self.may_lose_acks_1 and self.acks_1.lost > 0


def check(operations: list[Operation], *, may_lose_acks_1: bool = True) -> Verdict:
    """Check a history. The anomalies are in the order of `ANOMALIES`.

    `may_lose_acks_1` is false for a cluster that answers acks=1 like acks=all.
    """
    view, torn = transactions.settle(View(operations))
    safe = _acknowledged(view, acks="all")
    risky = _acknowledged(view, acks="1")
    lost_safe = list(_lost_writes(view, safe))
    lost_risky = list(_lost_writes(view, risky))
    lost = lost_safe if may_lose_acks_1 else lost_safe + lost_risky
    found = [
        *torn,
        *transactions.copies(view),
        *lost,
        *_read_and_lost(view, lost),
        *_unwritten_reads(view),
        *_duplicates(view),
        *_inconsistent_offsets(view),
        *_misordered(view),
        *_nonmonotonic_sends(view),
        *_polls_out_of_step(view),
        *_group_offsets(view),
    ]
    rank = {kind: position for position, kind in enumerate(ANOMALIES)}
    found.sort(key=lambda anomaly: rank[anomaly.kind])
    acknowledged = sum(1 for operation in view.sends if operation.outcome == "ok")
    records_read = sum(len(offsets) for offsets in view.read.values())
    return Verdict(
        tuple(found),
        len(operations),
        acknowledged,
        records_read,
        acks_all=Losses(len(lost_safe), len(safe)),
        acks_1=Losses(len(lost_risky), len(risky)),
        may_lose_acks_1=may_lose_acks_1,
    )


def _acknowledged(view: View, *, acks: str) -> list[Operation]:
    return [
        send
        for send in view.sends
        if send.outcome == "ok" and str(send.fields.get("acks", "all")) == acks
    ]


def _lost_writes(view: View, sends: list[Operation]) -> Iterator[Anomaly]:
    """Find the missing ones among these acknowledged records. Each proof begins with the send."""
    values_read = {
        partition: {value for at in offsets.values() for value in at}
        for partition, offsets in view.read.items()
    }
    highest_read = {partition: max(read, default=-1) for partition, read in view.read.items()}
    for send in sends:
        partition = send.fields["partition"]
        value = send.fields["value"]
        offset = send.fields.get("offset", -1)
        highest = highest_read.get(partition, -1)
        missing = _first_without(
            view.finals.get(partition, ()), value, offset, since_ns=send.end_ns
        )
        if missing is not None:
            message = (
                f"{value} was acknowledged at {partition}@{offset}, "
                "and the final read did not find it"
            )
            yield Anomaly("lost_write", message, (send, missing.operation))
        elif (
            value not in values_read.get(partition, ())
            and 0 <= offset <= highest
            and partition not in view.finals
        ):
            # Without a final read, the proof is a consumer that has read this far.
            passed = next(iter(view.read[partition][highest].values()))
            yield Anomaly(
                "lost_write",
                f"{value} was acknowledged at {partition}@{offset}; {highest} was read, it was not",
                (send, passed),
            )


def _first_without(
    finals: Iterable[FinalRead], value: Any, offset: int, *, since_ns: float
) -> FinalRead | None:
    """Return the first final read after `since_ns` that lacks the value, or None.

    `offset` is -1 if unknown.
    """
    for final in finals:
        if (
            since_ns < final.operation.start_ns
            and (offset < 0 or final.lacks(offset, value))
            and value not in final.values.values()
        ):
            return final
    return None


def _read_and_lost(view: View, lost: list[Anomaly]) -> Iterator[Anomaly]:
    """Find records that a consumer has read and that are missing at the end.

    Only committed records can be read. Those in `lost` are not reported again.
    """
    lost_sends = (anomaly.proof[0].fields for anomaly in lost)
    reported = {(fields["partition"], fields["value"]) for fields in lost_sends}
    for partition, finals in view.finals.items():
        for offset, value, reader in view.log(partition):
            if reader.f == "final_read" or (partition, value) in reported:
                continue
            for final in finals:
                if (
                    reader.end_ns < final.operation.start_ns
                    and offset not in final.values
                    and final.lacks(offset, value)
                ):
                    message = (
                        f"{value} was read at {partition}@{offset}, "
                        "and the final read did not find it"
                    )
                    send = view.send_of.get((partition, value))
                    sends = [] if send is None else [send]
                    yield Anomaly("lost_write", message, (*sends, reader, final.operation))
                    break


def _unwritten_reads(view: View) -> Iterator[Anomaly]:
    for partition in view.read:
        for offset, value, reader in view.log(partition):
            send = view.send_of.get((partition, value))
            if send is None:
                yield Anomaly(
                    "unwritten_read",
                    f"{partition}@{offset} gave {value}, which nobody sent there",
                    (reader,),
                )
            elif send.outcome == "fail" and "transaction" in send.fields:
                yield Anomaly(
                    "aborted_read",
                    f"{partition}@{offset} gave {value} of an aborted transaction",
                    (send, reader),
                )
            elif send.outcome == "fail":
                yield Anomaly(
                    "unwritten_read",
                    f"{partition}@{offset} gave {value}, whose send was refused",
                    (send, reader),
                )


def _duplicates(view: View) -> Iterator[Anomaly]:
    for partition in view.read:
        first: dict[Any, tuple[int, Operation]] = {}
        for offset, value, reader in view.log(partition):
            send = view.send_of.get((partition, value))
            earlier_offset, earlier = first.setdefault(value, (offset, reader))
            if earlier_offset != offset and send is not None and send.fields.get("idempotent"):
                yield Anomaly(
                    "duplicate",
                    f"{value} stands at {partition}@{earlier_offset} and @{offset}",
                    (send, earlier, reader),
                )


def _inconsistent_offsets(view: View) -> Iterator[Anomaly]:
    for partition, offsets in view.read.items():
        for offset, readers in offsets.items():
            if len(readers) > 1:
                yield Anomaly(
                    "inconsistent_offset",
                    f"{partition}@{offset} gave {sorted(map(str, readers))}",
                    tuple(readers.values()),
                )
    for send in view.sends:
        offset = send.fields.get("offset", -1)
        if send.fields.get("acks", "all") != "all" or send.outcome != "ok" or offset < 0:
            continue
        readers = view.read.get(send.fields["partition"], {}).get(offset, {})
        if readers and send.fields["value"] not in readers:
            message = (
                f"{send.fields['value']} was acknowledged at {send.fields['partition']}@{offset}, "
                f"which gave {sorted(map(str, readers))}"
            )
            yield Anomaly("inconsistent_offset", message, (send, *readers.values()))
        elif not readers:
            yield from _at_another_offset(view, send, offset)


def _at_another_offset(view: View, send: Operation, offset: int) -> Iterator[Anomaly]:
    """Find a record that has another offset than was acknowledged."""
    partition = send.fields["partition"]
    value = send.fields["value"]
    for final in view.finals.get(partition, ()):
        if (
            send.end_ns < final.operation.start_ns
            and final.lacks(offset, value)
            and value in final.values.values()
        ):
            found = next(at for at, other in final.values.items() if other == value)
            message = f"{value} was acknowledged at {partition}@{offset}, and stands at @{found}"
            yield Anomaly("inconsistent_offset", message, (send, final.operation))
            return


def _misordered(view: View) -> Iterator[Anomaly]:
    """Compare the order in a partition with the order of the sends. Duplicates are ignored."""
    for partition in view.read:
        newest: dict[str, Operation] = {}
        seen: set[Any] = set()
        for offset, value, reader in view.log(partition):
            send = view.send_of.get((partition, value))
            if send is None or value in seen or not send.fields.get("ordered"):
                continue
            seen.add(value)
            before = newest.get(send.process)
            if before is not None and view.position[send.id] < view.position[before.id]:
                message = (
                    f"{send.process} sent {value} before {before.fields['value']}, "
                    f"but it stands behind it at {partition}@{offset}"
                )
                yield Anomaly("misordered", message, (send, before, reader))
            newest[send.process] = send


def _nonmonotonic_sends(view: View) -> Iterator[Anomaly]:
    newest: dict[tuple[str, str], Operation] = {}
    for send in view.sends:
        offset = send.fields.get("offset", -1)
        if send.outcome != "ok" or offset < 0 or not send.fields.get("ordered"):
            continue
        partition = send.fields["partition"]
        key = (send.process, partition)
        before = newest.get(key)
        if before is not None and offset <= before.fields["offset"]:
            message = (
                f"{send.process} was told {partition}@{before.fields['offset']}, "
                f"and then @{offset} for a later send"
            )
            yield Anomaly("nonmonotonic_send", message, (before, send))
        newest[key] = send


def _polls_out_of_step(view: View) -> Iterator[Anomaly]:
    """Find consumers that went back or skipped a record without a reposition."""
    position: dict[tuple[str, str], tuple[int, Operation]] = {}
    for operation in view.operations:
        if operation.f == "reposition":
            for process, partition in list(position):
                if process == operation.process:
                    del position[process, partition]
        if operation.f != "poll" or operation.outcome != "ok":
            continue
        for partition, offset, _ in view.records_of(operation):
            key = (operation.process, partition)
            before = position.get(key)
            if before is not None:
                yield from _check_poll_step(view, partition, before, (offset, operation))
            position[key] = (offset, operation)


def _check_poll_step(
    view: View, partition: str, before: tuple[int, Operation], now: tuple[int, Operation]
) -> Iterator[Anomaly]:
    """Compare two records that a consumer read in a row, each given as (offset, poll)."""
    previous_offset, previous_poll = before
    offset, poll = now
    if offset <= previous_offset:
        message = f"{poll.process} read {partition}@{offset} after @{previous_offset}"
        yield Anomaly("nonmonotonic_poll", message, (previous_poll, poll))
        return
    for skipped in range(previous_offset + 1, offset):
        # A gap alone is no anomaly: transaction markers and aborted records have offsets too.
        if skipped in view.read[partition]:
            other = next(iter(view.read[partition][skipped].values()))
            message = (
                f"{poll.process} went from {partition}@{previous_offset} to @{offset}, "
                f"but @{skipped} exists"
            )
            yield Anomaly("poll_skip", message, (previous_poll, poll, other))
            return


def _group_offsets(view: View) -> Iterator[Anomaly]:
    """Check that each read of a group's offset returns the last commit or a concurrent one."""
    commits: dict[tuple[str, str], list[tuple[Operation, int]]] = defaultdict(list)
    reads: dict[tuple[str, str], list[tuple[Operation, int]]] = defaultdict(list)
    for operation in view.operations:
        if operation.f == "commit" and operation.outcome != "fail":
            target = commits
        elif operation.f == "committed" and operation.outcome == "ok":
            target = reads
        else:
            continue
        for partition, offset in operation.fields["offsets"].items():
            target[operation.fields["group"], partition].append((operation, offset))

    for (group, partition), partition_reads in reads.items():
        partition_commits = commits[group, partition]
        ends_ns = _commit_ends_ns(partition_commits, partition_reads)
        for read, offset in partition_reads:
            anomaly = _judge_committed(read, partition, offset, partition_commits, ends_ns)
            if anomaly is not None:
                yield anomaly


def _commit_ends_ns(
    commits: list[tuple[Operation, int]], reads: list[tuple[Operation, int]]
) -> dict[int, float]:
    """Return the latest time at which each commit took effect.

    If its outcome is unknown, that is the first read of its offset.
    """
    first_seen_ns: dict[int, float] = {}
    for read, offset in reads:
        first_seen_ns[offset] = min(read.end_ns, first_seen_ns.get(offset, FOREVER))
    times = Counter(offset for _, offset in commits)
    return {
        commit.id: min(commit.end_ns, first_seen_ns.get(offset, FOREVER))
        if times[offset] == 1
        else commit.end_ns
        for commit, offset in commits
    }


def _judge_committed(
    read: Operation,
    partition: str,
    offset: int,
    commits: list[tuple[Operation, int]],
    ends_ns: dict[int, float],
) -> Anomaly | None:
    """Return an anomaly if no order of the commits explains the offset that `read` returned."""
    settled = [(commit, value) for commit, value in commits if ends_ns[commit.id] < read.start_ns]
    begun = {value for commit, value in commits if commit.start_ns < read.end_ns}
    if not settled:
        if offset == -1 or offset in begun:
            return None
        return Anomaly(
            "group_offset_lost",
            (
                f"{read.process} was told {partition}@{offset} of group {read.fields['group']}, "
                "which nobody committed"
            ),
            (read,),
        )
    # A commit is surely overwritten if it ended before a settled commit began.
    latest_start_ns = max(commit.start_ns for commit, _ in settled)
    allowed = {
        value
        for commit, value in commits
        if commit.start_ns < read.end_ns and ends_ns[commit.id] >= latest_start_ns
    }
    if offset in allowed:
        return None
    newest, value = max(settled, key=lambda pair: pair[0].start_ns)
    kind = "group_offset_moved_back" if 0 <= offset < value else "group_offset_lost"
    message = (
        f"group {read.fields['group']} had committed {partition}@{value}, "
        f"and {read.process} was told {offset}"
    )
    return Anomaly(kind, message, (newest, read))
