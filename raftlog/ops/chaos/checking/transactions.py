"""Checks the transactions of a history. `histories.py` describes the format and the anomalies.

`settle` gives each write and offset commit the outcome of its transaction, so that the checks of
single operations apply to them too.
"""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Iterator

from raftlog.ops.chaos.checking.operations import FOREVER, Anomaly, Operation, View


def settle(view: View) -> tuple[View, list[Anomaly]]:
    """Give each operation the outcome of its transaction, and find torn transactions.

    Returns the changed history and the anomalies. If the client does not know the outcome, the
    reads decide: a transaction was committed if one of its records was read, and aborted if all of
    them are missing.
    """
    parts: dict[int, list[Operation]] = defaultdict(list)
    for operation in view.operations:
        if "transaction" in operation.fields:
            parts[operation.fields["transaction"]].append(operation)
    reader_of = {
        (partition, value): reader
        for partition in view.read
        for _, value, reader in view.log(partition)
    }
    settled: dict[int, Operation] = {}
    torn: list[Anomaly] = []
    for transaction in view.operations:
        if transaction.f != "transaction":
            continue
        sends = [
            part for part in parts[transaction.id] if part.f == "send" and part.outcome != "fail"
        ]
        outcome = transaction.outcome
        end_ns = transaction.end_ns
        lost: set[int] = set()
        if outcome == "info":
            readers = [
                (reader, send)
                for send in sends
                if (reader := reader_of.get((send.fields["partition"], send.fields["value"])))
            ]
            missing = [send for send in sends if _is_missing(view, send)]
            if readers:
                outcome = "ok"
                end_ns = min(reader.end_ns for reader, _ in readers)
                lost = {send.id for send in missing}
                torn += (_torn(transaction, *readers[0], send) for send in missing[:1])
            elif sends and len(missing) == len(sends):
                outcome = "fail"
        for part in parts[transaction.id]:
            if part.outcome != "fail":
                # A missing record is reported as a torn transaction, not also as a lost write.
                part_outcome = "info" if part.id in lost else outcome
                settled[part.id] = dataclasses.replace(
                    part, outcome=part_outcome, end_ns=FOREVER if part_outcome == "info" else end_ns
                )
    return View([settled.get(operation.id, operation) for operation in view.operations]), torn


def _is_missing(view: View, send: Operation) -> bool:
    """True if a final read does not have the record, and its place in the log was not deleted."""
    value = send.fields["value"]
    offset = send.fields.get("offset", -1)
    return any(
        value not in final.values.values() and final.lacks(offset, value)
        for final in view.finals.get(send.fields["partition"], ())
    )


def _torn(
    transaction: Operation, reader: Operation, read: Operation, missing: Operation
) -> Anomaly:
    read_name = f"{read.fields['value']} in {read.fields['partition']}"
    missing_name = f"{missing.fields['value']} in {missing.fields['partition']}"
    return Anomaly(
        "torn_transaction",
        f"{read_name} was read, but {missing_name} of the same transaction is missing",
        (transaction, read, reader, missing),
    )


def copies(view: View) -> Iterator[Anomaly]:
    """Compare partitions with their mirrors, as the final reads show them.

    A partition may be mirrored to several others.
    """
    pairs = {
        (send.fields["copy_of"][0], send.fields["partition"])
        for send in view.sends
        if "copy_of" in send.fields
    }
    for original, partition in sorted(pairs):
        if original in view.finals and partition in view.finals:
            yield from _compare(view, original, partition)


def _compare(view: View, original: str, partition: str) -> Iterator[Anomaly]:
    """Find records without a copy, with two copies, and with a copy in another order."""
    final = view.finals[partition][0]
    copied: dict[int, Operation] = {}  # By the offset of the original.
    for _, value in sorted(final.values.items()):
        send = view.send_of.get((partition, value))
        if send is None:
            continue
        source, offset = send.fields.get("copy_of", ("", -1))
        if source != original:
            continue
        if offset in copied:
            yield Anomaly(
                "copied_twice",
                f"{original}@{offset} was copied twice to {partition}",
                (copied[offset], send, final.operation),
            )
        elif copied and offset < (newest := max(copied)):
            message = (
                f"the copy of {original}@{offset} stands behind that of @{newest} in {partition}"
            )
            yield Anomaly("misordered", message, (copied[newest], send, final.operation))
        copied.setdefault(offset, send)
    for offset in sorted(view.finals[original][0].values.keys() - copied.keys()):
        yield Anomaly(
            "not_copied",
            f"{original}@{offset} has no copy in {partition}",
            (view.finals[original][0].operation, final.operation),
        )
