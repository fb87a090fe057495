"""The two rules that all jobs share: whether a position holds, and when to retry."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftlog.base.codes import Code
from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.offsets import EpochEnd
from raftlog.clients.connection.errors import InvalidArgument, Refused, Unreachable
from raftlog.pipelines.job_state.positions import (
    Continue,
    Position,
    Reason,
    Retention,
    Source,
    Tail,
    check,
)
from raftlog.pipelines.jobs.runtime import retries
from raftlog.pipelines.jobs.runtime.work import Fenced, PossibleLoss, PossiblyTruncated

POSITION = Position(10, "a", epoch=3, last="x", caught_up_ms=1000)
SOURCE = Source(TopicPartition("t", 0), range(5, 20))
NOW_MS = 9000


@pytest.mark.parametrize(
    ("facts", "reason", "resume_offset"),
    [
        ({"topic_id": "b"}, Reason.RECREATED, 5),
        ({"topic_id": "b", "shared_end": 9}, Reason.NOT_MIRRORED, 9),
        ({"epoch_end": EpochEnd(3, 8), "offsets": range(9)}, Reason.TRUNCATED, 8),
        ({"epoch_end": EpochEnd(3, 0), "offsets": range(20)}, Reason.TRUNCATED, 0),
        ({"epoch_end": EpochEnd(-1, -1)}, Reason.UNKNOWN_EPOCH, 10),
        ({"offsets": range(9)}, Reason.SHORT, 9),
        ({"tail": Tail("y", is_compacted=True)}, Reason.REPLACED, 10),
        ({"tail": Tail(None)}, Reason.REPLACED, 10),
        ({"offsets": range(11, 20)}, Reason.DELETED, 11),
        (
            {"retention": Retention(None, 7999), "is_unread_compacted": True},
            Reason.MISSED_DELETES,
            10,
        ),
    ],
)
def test_a_loss(facts, reason, resume_offset) -> None:
    loss = check(POSITION, SOURCE._replace(**facts), now_ms=NOW_MS)
    assert (loss.reason, loss.resume_offset) == (reason, resume_offset)


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({"topic_id": "b", "shared_end": 10, "epoch_end": EpochEnd(3, 10)}, Continue()),
        ({"tail": Tail(None, is_compacted=True)}, Continue()),
        ({"offsets": range(10, 10), "retention": Retention(1, 1)}, Continue()),
        ({"retention": Retention(8000), "unread_ms": 5000}, Continue(4, False)),
        ({"retention": Retention(8000), "unread_ms": 2000}, Continue(1, True)),
        ({"retention": Retention(None, 8000), "is_unread_compacted": True}, Continue(0, True)),
    ],
)
def test_no_loss(facts, expected) -> None:
    assert check(POSITION, SOURCE._replace(**facts), now_ms=NOW_MS) == expected


@pytest.mark.parametrize(
    ("error", "command", "until_end", "persistent"),
    [
        (Unreachable(), "always", "briefly", "always"),
        (Refused(Code.UNKNOWN_TOPIC_OR_PARTITION, ""), "briefly", "briefly", "always"),
        (PossiblyTruncated(), "briefly", "briefly", "briefly"),
        (Refused(Code.TOPIC_AUTHORIZATION_FAILED, ""), "never", "never", "always"),
        (Refused(Code.MESSAGE_TOO_LARGE, ""), "never", "never", "always"),
        *((kind(), "never", "never", "never") for kind in (PossibleLoss, Fenced, InvalidArgument)),
    ],
)
def test_retries(monkeypatch: pytest.MonkeyPatch, error, command, until_end, persistent) -> None:
    def patience(**options: bool) -> str:
        times_s = [1, 20, 1000]
        monkeypatch.setattr(retries, "time", SimpleNamespace(monotonic=iter(times_s).__next__))
        policy = retries.Retries(**options)
        count = sum(policy.pause_after(error) is not None for _ in times_s)
        return {0: "never", 2: "briefly", 3: "always"}[count]

    assert patience() == command
    assert patience(until_end=True) == patience(until_end=True, is_persistent=True) == until_end
    assert patience(is_persistent=True) == persistent
