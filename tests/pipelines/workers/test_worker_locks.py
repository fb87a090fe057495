"""What a worker makes of a fetch, and what it tells the brokers about its locks."""

from __future__ import annotations

import uuid
from types import SimpleNamespace

from raftlog.base.codes import Code
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.clients.connection.errors import Refused
from raftlog.clients.records.share_groups.acquired import ACCEPTED, GAP, RELEASED, RENEWED
from raftlog.pipelines.workers.fetched_jobs import FetchedJobs
from raftlog.pipelines.workers.locks import Job, Lock, Locks

BROKER = ("127.0.0.1", 1)
PLACE = (uuid.UUID(int=1), 0)


def holding(*jobs: Job) -> Locks:
    locks = Locks()
    for offset, job in enumerate(jobs):
        assert locks.add(PLACE, offset, Lock(job, BROKER, 0))
    return locks


def exchange(locks: Locks, now_s: float, code: int = 0) -> object:
    due = locks.take_due(BROKER, now_s=now_s, renewal_s=10)
    locks.answered(BROKER, {PLACE: Refused(code, "refused") if code else None}, now_s=now_s)
    return [each[:3] for each in due[PLACE]] if due else None


def test_one_lost_lock_does_not_cost_the_others() -> None:
    locks = holding(Job(None, 1, ACCEPTED), Job(None, 1, ACCEPTED))
    assert exchange(locks, 1, Code.INVALID_RECORD_STATE) == [(0, 2, ACCEPTED)]
    assert exchange(locks, 1, Code.INVALID_RECORD_STATE) == [(0, 1, ACCEPTED)]
    assert exchange(locks, 1) == [(1, 2, ACCEPTED)]
    assert not locks.held
    assert not locks.add(PLACE, 0, Lock(Job(None, 2), BROKER, 2))
    assert exchange(locks, 2) == [(0, 1, ACCEPTED)]


def test_an_acknowledgement_that_was_not_stored_is_sent_again_after_a_pause() -> None:
    locks = holding(Job(None, 1, ACCEPTED))
    assert exchange(locks, 1, Code.COORDINATOR_NOT_AVAILABLE) == [(0, 1, ACCEPTED)]
    assert exchange(locks, 1) is None
    assert exchange(locks, 2) == [(0, 1, ACCEPTED)]


def test_a_delayed_release_keeps_its_lock() -> None:
    locks = holding(Job(None, 1, RELEASED, delayed_until_s=16))
    sent = [exchange(locks, now_s) for now_s in (9, 10, 15, 16)]
    assert sent == [None, [(0, 1, RENEWED)], None, [(0, 1, RELEASED)]]


def test_a_job_is_acknowledged_although_its_group_forbids_renewals() -> None:
    locks = holding(job := Job(None, 1))
    while exchange(locks, 10, Code.INVALID_RECORD_STATE):
        pass
    job.kind = ACCEPTED
    assert exchange(locks, 11) == [(0, 1, ACCEPTED)]


def test_a_missing_record_is_a_gap_but_a_damaged_one_is_released() -> None:
    first, second, third = (
        bytes(encode_batch([Record(offset, 1, None, b"job")], base_offset=offset))
        for offset in (5, 7, 8)
    )
    item = SimpleNamespace(
        records=first + second[:-1] + b"!" + third,
        acquired_records=[SimpleNamespace(first_offset=4, last_offset=8, delivery_count=1)],
    )
    jobs = FetchedJobs([]).of(TopicPartition("jobs", 0), item)
    assert [job.kind for _, job in jobs] == [GAP, RENEWED, GAP, RELEASED, RENEWED]
