"""The history checker finds each anomaly in handwritten histories, and none in valid ones."""

from __future__ import annotations

import json
from typing import Any

import pytest

from raftlog.ops.chaos.checking import histories


class Script:
    """Writes a history event by event. Each event takes one unit of time."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def _event(self, **event: Any) -> None:
        self.lines.append(json.dumps({"time_ns": len(self.lines), **event}))

    def run(
        self,
        f: str,
        process: str,
        outcome: str = "ok",
        end: dict[str, Any] | None = None,
        **fields: Any,
    ) -> None:
        identity = len(self.lines)
        self._event(id=identity, type="invoke", f=f, process=process, **fields)
        self._event(id=identity, type=outcome, **(end or {}))

    def send(
        self, value: int, offset: int | None, process: str = "p", outcome: str = "ok", **fields: Any
    ) -> None:
        end = {"offset": offset} if offset is not None else None
        self.run(
            "send",
            process,
            outcome,
            end,
            partition="t-0",
            value=value,
            ordered=True,
            **({"idempotent": True} | fields),
        )

    def poll(self, *records: tuple[int, int], process: str = "c") -> None:
        self.run(
            "poll", process, end={"records": [["t-0", offset, value] for offset, value in records]}
        )

    def final(self, *records: tuple[int, int]) -> None:
        self.run(
            "final_read",
            "f",
            end={"records": [["t-0", offset, value] for offset, value in records]},
            partition="t-0",
        )

    def commit(self, offset: int, outcome: str = "ok") -> None:
        self.run("commit", "c", outcome, group="g", offsets={"t-0": offset})

    def committed(self, offset: int) -> None:
        self.run("committed", "c", end={"offsets": {"t-0": offset}}, group="g")

    def anomalies(self) -> list[str]:
        return [anomaly.kind for anomaly in histories.check(histories.parse(self.lines)).anomalies]


def test_a_clean_history_is_clean() -> None:
    script = Script()
    script.send(1, 0)
    script.send(2, None, outcome="info")
    script.send(3, None, outcome="fail")
    script.poll((0, 1))
    script.poll((1, 2))
    script.commit(1)
    script.commit(2)
    script.committed(2)
    script.final((0, 1), (1, 2))
    assert script.anomalies() == []


def test_an_unknown_outcome_may_be_missing_or_present() -> None:
    script = Script()
    script.send(1, None, outcome="info")
    script.send(2, 0)
    script.final((0, 2))
    assert script.anomalies() == []


def test_lost_write_below_what_was_read() -> None:
    script = Script()
    script.send(1, 0)
    script.send(2, 1)
    script.poll((1, 2))
    assert script.anomalies() == ["lost_write"]


def test_lost_write_at_the_end_shows_in_the_final_read() -> None:
    script = Script()
    script.send(1, 0)
    script.send(2, 1)
    script.final((0, 1))
    assert script.anomalies() == ["lost_write"]


def test_acks_one_may_be_lost() -> None:
    script = Script()
    script.send(1, 0, acks="1")
    script.final()
    assert script.anomalies() == []


@pytest.mark.parametrize("was_read", [False, True])
def test_a_loss_with_acks_one_is_an_anomaly_if_the_cluster_promises_none(was_read: bool) -> None:
    script = Script()
    script.send(1, 0, acks="1")
    if was_read:
        script.poll((0, 1))
    script.final()
    verdict = histories.check(histories.parse(script.lines), may_lose_acks_1=False)
    assert [anomaly.kind for anomaly in verdict.anomalies] == ["lost_write"]
    assert (verdict.acks_all.lost, verdict.acks_1.lost) == (0, 1)
    assert not verdict.has_tolerated_losses


def test_reads_of_what_was_never_sent_or_was_refused() -> None:
    script = Script()
    script.send(2, None, outcome="fail")
    script.poll((0, 1), (1, 2))
    assert script.anomalies() == ["unwritten_read", "unwritten_read"]


def test_duplicates_are_anomalies_only_for_idempotent_producers() -> None:
    for idempotent in (True, False):
        script = Script()
        script.send(1, 0, idempotent=idempotent)
        script.poll((0, 1), (1, 1))
        assert script.anomalies() == (["duplicate"] if idempotent else [])


def test_two_values_at_one_offset() -> None:
    script = Script()
    script.send(1, 0)
    script.send(2, None, outcome="info", process="q")
    script.poll((0, 1))
    script.poll((0, 2), process="d")
    assert "inconsistent_offset" in script.anomalies()


def test_another_value_where_one_was_acknowledged() -> None:
    script = Script()
    script.send(1, 0)
    script.send(2, None, outcome="info", process="q")
    script.poll((0, 2), (1, 1))
    assert script.anomalies() == ["inconsistent_offset"]


def test_order_of_one_producer() -> None:
    script = Script()
    script.send(1, None, outcome="info")
    script.send(2, None, outcome="info")
    script.poll((0, 2), (1, 1))
    assert script.anomalies() == ["misordered"]


def test_offsets_of_one_producer_increase() -> None:
    script = Script()
    script.send(1, 5)
    script.send(2, 4)
    assert script.anomalies() == ["nonmonotonic_send"]


def test_polls_advance_without_gaps() -> None:
    script = Script()
    for offset in range(4):
        script.send(offset, offset)
    script.poll((0, 0), (1, 1), (2, 2), (3, 3), process="d")
    script.poll((1, 1))
    script.poll((3, 3))
    assert script.anomalies() == ["poll_skip"]
    script.poll((2, 2))
    assert script.anomalies() == ["nonmonotonic_poll", "poll_skip"]


def test_a_reposition_allows_gaps_and_repeats() -> None:
    script = Script()
    for offset in range(3):
        script.send(offset, offset)
    script.poll((0, 0), (1, 1), (2, 2))
    script.run("reposition", "c")
    script.poll((0, 0), (1, 1), (2, 2))
    assert script.anomalies() == []


@pytest.mark.parametrize(
    ("told", "anomaly"),
    [(-1, "group_offset_lost"), (3, "group_offset_moved_back"), (9, "group_offset_lost")],
)
def test_group_offsets_are_kept(told: int, anomaly: str) -> None:
    script = Script()
    script.commit(3)
    script.commit(5)
    script.committed(told)
    assert script.anomalies() == [anomaly]


def test_a_commit_of_unknown_outcome_may_be_visible_or_not() -> None:
    for told in (3, 5):
        script = Script()
        script.commit(3)
        script.commit(5, outcome="info")
        script.committed(told)
        assert script.anomalies() == []


def test_a_record_that_was_read_may_not_disappear() -> None:
    for acks in ("all", "1"):
        script = Script()
        script.send(1, 0, acks=acks)
        script.send(2, 1, acks=acks)
        script.poll((0, 1), (1, 2))
        script.final((0, 1))
        assert script.anomalies() == ["lost_write"]


def test_deleted_records_are_not_lost() -> None:
    script = Script()
    for offset in range(3):
        script.send(offset, offset)
    script.poll((0, 0), (1, 1), (2, 2))
    script.final((2, 2))
    assert script.anomalies() == []


def test_records_acknowledged_after_the_final_read_may_be_missing() -> None:
    script = Script()
    script.final()
    script.send(1, 0)
    assert script.anomalies() == []


def test_an_acknowledged_write_has_its_acknowledged_offset() -> None:
    script = Script()
    script.send(1, 4)
    script.final((0, 1))
    assert script.anomalies() == ["inconsistent_offset"]


def test_an_unacknowledged_commit_that_was_read_must_stay() -> None:
    script = Script()
    script.commit(3)
    script.commit(5, outcome="info")
    script.committed(5)
    script.committed(3)
    assert script.anomalies() == ["group_offset_moved_back"]


def test_a_group_never_has_uncommitted_offsets() -> None:
    script = Script()
    script.committed(7)
    assert script.anomalies() == ["group_offset_lost"]


def test_each_anomaly_is_documented() -> None:
    script = Script()
    script.send(1, 0)
    script.final()
    (anomaly,) = histories.check(histories.parse(script.lines)).anomalies
    assert [operation.f for operation in anomaly.proof] == ["send", "final_read"]
    assert histories.__doc__ is not None
    assert all(f"    {kind} " in histories.__doc__ for kind in histories.ANOMALIES)
    assert all(f"    {f} " in histories.__doc__ for f in histories.OPERATIONS)


@pytest.mark.parametrize(
    ("invoked", "ended"),
    [
        pytest.param({"f": "send", "partition": "t-0"}, {}, id="send-without-value"),
        pytest.param({"f": "send", "partition": "t-0", "value": [1]}, {}, id="value-as-list"),
        pytest.param(
            {"f": "send", "partition": "t-0", "value": 1}, {"offset": "3"}, id="offset-as-string"
        ),
        pytest.param({"f": "poll"}, {"records": [["t-0", 1]]}, id="short-record"),
        pytest.param({"f": "poll"}, {"records": 3}, id="records-as-number"),
        pytest.param({"f": "commit", "group": "g"}, {}, id="commit-without-offsets"),
        pytest.param({"f": "committed", "group": "g"}, {"offsets": [1]}, id="offsets-as-list"),
        pytest.param({"f": "final_read"}, {"records": []}, id="final-read-without-partition"),
        pytest.param({"f": "steal"}, {}, id="unknown-function"),
    ],
)
def test_errors_name_the_line_of_an_invalid_field(
    invoked: dict[str, Any], ended: dict[str, Any]
) -> None:
    begin = {"id": 1, "type": "invoke", "process": "c", "time_ns": 0, **invoked}
    end = {"id": 1, "type": "ok", "time_ns": 1, **ended}
    with pytest.raises(histories.MalformedHistory, match=r"line [12] "):
        histories.parse([json.dumps(begin), json.dumps(end)])


def test_errors_name_an_invalid_line() -> None:
    with pytest.raises(histories.MalformedHistory, match="line 2"):
        histories.parse(
            ['{"id": 1, "type": "invoke", "f": "poll", "process": "c", "time_ns": 0}', "nonsense"]
        )


class Transaction:
    """Writes one transaction of process `p`. Its writes and commits belong to it until `end`."""

    def __init__(self, script: Script) -> None:
        self.script = script
        self.id = len(script.lines)
        script._event(id=self.id, type="invoke", f="transaction", process="p")

    def send(self, partition: str, value: int, offset: int, **fields: Any) -> Transaction:
        self.script.run(
            "send",
            "p",
            end={"offset": offset},
            partition=partition,
            value=value,
            ordered=True,
            idempotent=True,
            transaction=self.id,
            **fields,
        )
        return self

    def commit(self, offset: int) -> Transaction:
        self.script.run("commit", "p", group="g", offsets={"t-0": offset}, transaction=self.id)
        return self

    def end(self, outcome: str) -> None:
        self.script._event(id=self.id, type=outcome)


def final(script: Script, partition: str, *records: tuple[int, int]) -> None:
    script.run(
        "final_read",
        "f",
        end={"records": [[partition, offset, value] for offset, value in records]},
        partition=partition,
    )


def test_a_transaction_is_visible_as_a_whole_or_not_at_all() -> None:
    for outcome, is_visible, anomalies in (
        ("ok", True, []),
        ("ok", False, ["lost_write", "lost_write"]),
        ("fail", True, ["aborted_read", "aborted_read"]),
        ("fail", False, []),
        ("info", True, []),
        ("info", False, []),
    ):
        script = Script()
        Transaction(script).send("t-0", 1, 0).send("t-1", 2, 0).end(outcome)
        final(script, "t-0", *([(0, 1)] if is_visible else []))
        final(script, "t-1", *([(0, 2)] if is_visible else []))
        assert script.anomalies() == anomalies, (outcome, is_visible)


@pytest.mark.parametrize(
    ("outcome", "anomaly"),
    [("ok", "lost_write"), ("fail", "aborted_read"), ("info", "torn_transaction")],
)
def test_a_transaction_is_not_visible_in_one_of_two_partitions(outcome: str, anomaly: str) -> None:
    script = Script()
    Transaction(script).send("t-0", 1, 0).send("t-1", 2, 0).end(outcome)
    final(script, "t-0", (0, 1))
    final(script, "t-1")
    assert script.anomalies() == [anomaly]


def test_a_part_of_a_transaction_that_a_consumer_has_read_may_not_disappear() -> None:
    script = Script()
    Transaction(script).send("t-0", 1, 0).send("t-0", 2, 1).end("info")
    script.poll((0, 1))
    script.final((0, 1))
    assert script.anomalies() == ["torn_transaction"]


def test_a_consumer_does_not_leave_out_a_committed_transaction() -> None:
    script = Script()
    for value in range(3):
        Transaction(script).send("t-0", value, value).end("ok")
    script.poll((0, 0), (2, 2))
    script.final((0, 0), (1, 1), (2, 2))
    assert script.anomalies() == ["poll_skip"]


@pytest.mark.parametrize(
    ("outcome", "told", "anomalies"),
    [
        ("ok", 5, []),
        ("ok", 3, ["group_offset_moved_back"]),
        ("fail", 3, []),
        ("fail", 5, ["group_offset_lost"]),
    ],
)
def test_offsets_take_effect_with_their_transaction(
    outcome: str, told: int, anomalies: list[str]
) -> None:
    script = Script()
    script.commit(3)
    Transaction(script).commit(5).end(outcome)
    script.committed(told)
    assert script.anomalies() == anomalies


def test_offsets_and_records_of_a_transaction_of_unknown_outcome_agree() -> None:
    for is_visible in (True, False):
        for told in (3, 5):
            script = Script()
            script.commit(3)
            Transaction(script).send("t-0", 1, 0).commit(5).end("info")
            script.poll(*([(0, 1)] if is_visible else []))
            script.committed(told)
            final(script, "t-0", *([(0, 1)] if is_visible else []))
            agree = is_visible == (told == 5)
            anomaly = "group_offset_moved_back" if is_visible else "group_offset_lost"
            assert script.anomalies() == ([] if agree else [anomaly]), (is_visible, told)


def copying(*copies: tuple[int, int]) -> list[str]:
    """Return the anomalies after records were mirrored, each in its own transaction.

    `copies` are pairs of the original offset and the value. The original has two records.
    """
    script = Script()
    for value in range(2):
        script.send(value, value, process="w")
    for offset, (original, value) in enumerate(copies):
        Transaction(script).send("copy-0", value, offset, copy_of=["t-0", original]).end("ok")
    script.final((0, 0), (1, 1))
    final(script, "copy-0", *((offset, value) for offset, (_, value) in enumerate(copies)))
    return script.anomalies()


def test_a_mirror_equals_its_original() -> None:
    assert copying((0, 10), (1, 11)) == []
    assert copying((0, 10)) == ["not_copied"]
    assert copying((0, 10), (1, 11), (1, 12)) == ["copied_twice"]
    assert copying((1, 11), (0, 10)) == ["misordered"]
