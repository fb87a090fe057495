"""One log on a simulated disk.

A start after a crash must find the same log with a flush mark as without one.

A wrong mark passes the other checks only if the log has grown again to the same sizes, which a
whole cluster hardly ever does.
"""

from __future__ import annotations

import copy
import random

from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.node.storage.log.appending import AppendOrigin
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.side_files import flush_marks
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.node.storage.storage_helpers import (
    T0,
    append,
    batch,
    config_of,
    new_log,
    open_log,
    read_all,
    run,
)

DIRECTORY = "/data/flights-3"
MARK = f"{DIRECTORY}/{flush_marks.FLUSH_MARK}"
SEGMENT = f"{DIRECTORY}/{0:020d}"
INTERVAL_BYTES = 200


class WrongMark(AssertionError):
    """A start has trusted a mark that does not fit."""


def abort(log: Log, producer_id: int, *, epoch: int = 0) -> None:
    """Append a transaction of one record, and abort it."""
    records = batch(
        producer_id=producer_id,
        producer_epoch=0,
        base_sequence=0,
        transactional=True,
        base_offset=log.log_end_offset,
        leader_epoch=epoch,
    )
    log.append_as_follower(records)
    append(
        log,
        encode_end_marker(producer_id, 0, committed=False, coordinator_epoch=0, timestamp_ms=T0),
        epoch=epoch,
        origin=AppendOrigin.COORDINATOR,
    )


def reopened(files: MemoryFiles, recovery_point: int) -> Log:
    return open_log(
        files, config=config_of(index_interval_bytes=INTERVAL_BYTES), recovery_point=recovery_point
    )


def state_of(log: Log) -> object:
    producers = {
        producer_id: (state.last_sequence, state.transaction_start)
        for producer_id, state in log.producers.all()
    }
    aborted = log.segments.aborted_between(0, log.log_end_offset)
    return (
        log.log_end_offset,
        read_all(log),
        log.epochs.entries(),
        producers,
        aborted,
        log.segments.active.newest(),
    )


def compared(files: MemoryFiles, recovery_point: int) -> Log:
    """Open the log after a crash, and compare it with a copy that has no mark."""
    without = copy.deepcopy(files)
    without.remove(MARK)
    log = reopened(files, recovery_point)
    if state_of(log) != state_of(reopened(without, recovery_point)):
        raise WrongMark(f"the log differs from a full check, with recovery point {recovery_point}")
    return log


def marked(files: MemoryFiles) -> Log:
    log = new_log(files, index_interval_bytes=INTERVAL_BYTES)
    abort(log, 1)
    append(log, batch(b"1234567890", b"b", timestamp_ms=T0 + 5))
    run(log.flush_and_mark())
    return log


def run_marks(seed: int) -> int:
    """Append, cut, mark, damage and crash.

    Return how many starts have used a mark. Raises WrongMark.
    """
    rng = random.Random(seed)
    files = MemoryFiles()
    log = marked(files)
    resumed = 0
    epoch = 0
    for step in range(2, 150):
        action = rng.random()
        epoch = epoch + (step % 10 == 0)
        if action < 0.45:
            append(
                log,
                batch(*[b"v"] * rng.randint(1, 9), timestamp_ms=T0 + rng.randint(0, 10 * step)),
                epoch=epoch,
            )
        elif action < 0.6:
            abort(log, step, epoch=epoch)
        elif action < 0.75:
            run(log.flush_and_mark())
        elif action < 0.8:
            log.truncate_to(max(log.log_end_offset - rng.randint(1, 12), 0))
            run(log.flush())
        elif action < 0.85:
            epoch += 1
            _replace_marked(log, rng, epoch=epoch, timestamp_ms=T0 + 10 * step)
        else:
            log.abandon()
            if rng.random() < 0.7:
                files.crash(rng)
            _damage(files, rng)
            log = compared(files, log.flusher.recovery_point)
            resumed += log.segments.active.marked_bytes > 0
    return resumed


def _replace_marked(log: Log, rng: random.Random, *, epoch: int, timestamp_ms: int) -> None:
    """The leader of the next epoch has two other batches of the same sizes below the mark.

    The last one may have the same records.
    """
    start_offset = log.log_end_offset
    append(log, batch(timestamp_ms=timestamp_ms), epoch=epoch - 1)
    append(log, batch(), epoch=epoch - 1)
    run(log.flush_and_mark())
    log.truncate_to(start_offset)
    append(log, batch(), epoch=epoch)
    append(log, batch(rng.choice((b"value", b"other"))), epoch=epoch)
    run(log.flush())


def _damage(files: MemoryFiles, rng: random.Random) -> None:
    kind = rng.random()
    content = files.read(MARK) if files.exists(MARK) else b""
    # The mark has a field of another one.
    if kind < 0.1 and (mark := flush_marks.parse(content)) is not None:
        files.replace(MARK, mark._replace(max_timestamp_ms=0).format()[:-4] + content[-4:])
    elif kind < 0.2:
        # An earlier release has recovered the segment, and was killed before it wrote the indexes
        # again.
        files.remove(f"{SEGMENT}.txnindex")
