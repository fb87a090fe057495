"""How a log came to be, and the operations that a crash interrupts.

A history gets a running replica with an empty log, and stops it cleanly.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

from raftlog.testing.simulation.virtual_time import SIMULATION_EPOCH_MS
from tests.simulation.cluster.damage import stored
from tests.simulation.one_log.ledger import batches_in, empty_batch, filled_batch
from tests.simulation.one_log.replica import NAME, OWN_ID, Replica

type Steps = Callable[[Replica], Awaitable[None]]

RECORD_EVERY_MS: Final = 600_000  # No record expires while a case runs.
FIRST_MS: Final = SIMULATION_EPOCH_MS - 200 * RECORD_EVERY_MS
RETENTION_S: Final = 3.5  # Retention has run by then, and its files are removed.
FAR: Final = 2**31 - 1
GAPS: Final = {"_": 4, ">": FAR}
EMPTY_BATCHES: Final = {"e": 4, "E": FAR}


async def write(replica: Replica, pattern: str) -> None:
    """Append batches. Four with records fill a segment. Spaces mean nothing.

    k  records with new keys        _  a small gap      e  a small empty batch
    r  records with a repeated key  >  a gap of 2³¹-1   E  an empty batch of 2³¹-1 offsets
    +  the next leader epoch        |  a new segment, also after a gap
    """
    offset = replica.ledger.end_offset
    epoch = max((batch.epoch for batch in replica.ledger.peer), default=1)
    for sign in pattern.replace(" ", ""):
        if sign == "+":
            epoch += 1
        elif sign == "|":
            replica.log.roll(offset)
        elif sign in GAPS:
            offset += GAPS[sign]
        elif sign in EMPTY_BATCHES:
            replica.append(empty_batch(range(offset, offset + EMPTY_BATCHES[sign]), epoch=epoch))
        else:
            time_ms = FIRST_MS + len(replica.ledger.written) * RECORD_EVERY_MS
            replica.append(
                filled_batch(offset, epoch=epoch, timestamp_ms=time_ms, is_repeated=sign == "r")
            )
        offset = max(offset, replica.ledger.end_offset)
    await asyncio.sleep(0.01)  # The rolled segments are flushed.


# --- operations -----------------------------------------------------------------------------------


async def roll(replica: Replica) -> None:
    await write(replica, "krkk")
    await replica.flush()


async def truncate(replica: Replica) -> None:
    """Cut into a closed segment, and fill it again with the records of another leader."""
    offset = replica.ledger.peer[-5].end_offset
    replica.ledger = replica.ledger.truncated(offset)
    await replica.truncate(offset)
    await write(replica, "++ k|kk")
    await replica.flush()


async def expire(replica: Replica) -> None:
    """Let retention delete the older half of the records."""
    times = sorted(record.timestamp_ms for record in replica.ledger.required)
    time_ms = times[len(times) // 2] + RECORD_EVERY_MS // 2
    replica.ledger = replica.ledger.expired(time_ms)
    if replica.log.config.compacts:
        replica.configure("cleanup.policy", "compact,delete")
    start_offset = replica.log.local_start_offset
    replica.configure("retention.ms", SIMULATION_EPOCH_MS - time_ms)
    await asyncio.sleep(RETENTION_S)
    assert replica.log.local_start_offset > start_offset


async def reset(replica: Replica) -> None:
    """Begin again at the leader's start, as a follower that has fallen behind."""
    offset = replica.ledger.end_offset + 10
    replica.ledger = replica.ledger.emptied(offset)
    await replica.start_at(offset)
    await write(replica, "+++++ k")


async def compact(replica: Replica) -> None:
    replica.ledger = replica.ledger.compacted()
    if not replica.log.config.compacts:
        replica.configure("cleanup.policy", "compact")
    await replica.replicas.cleaner.clean_dirtiest()


async def restart(replica: Replica) -> None:
    """Recover unflushed records after a kill, scrub them, and stop cleanly."""
    await write(replica, "k")
    await replica.kill()
    await replica.start()
    await replica.catch_up()
    await replica.scrub()
    await replica.stop()
    await replica.start()


OPERATIONS: Final = (roll, truncate, expire, reset, compact, restart)

# --- histories ------------------------------------------------------------------------------------

DENSE: Final = "krrk rk+rk krrk r+krk kk"


async def plain(replica: Replica) -> None:
    await write(replica, DENSE)
    await replica.stop()


async def after_retention(replica: Replica) -> None:
    await write(replica, "kkkk kkkk kkkk kkkk")
    await expire(replica)
    replica.ledger = replace(replica.ledger, deleted_offset=replica.log.local_start_offset)
    await write(replica, "kr+rk rkrk kk")
    await replica.stop()


async def after_truncation(replica: Replica) -> None:
    await write(replica, DENSE)
    await truncate(replica)
    await replica.stop()


async def _compact_both(replica: Replica) -> None:
    await write(replica, DENSE)
    await compact(replica)
    segments = stored.segments_of(replica.disk, NAME).values()
    left = batches_in(b"".join(inode.content for inode in segments))
    assert len(left) < len(replica.ledger.peer)
    replica.ledger = replace(replica.ledger, peer=tuple(left))


async def compacted(replica: Replica) -> None:
    replica.configure("cleanup.policy", "compact")
    await _compact_both(replica)
    await write(replica, "rk krrk kk")
    await replica.stop()


async def compaction_switched_on(replica: Replica) -> None:
    await write(replica, DENSE)
    replica.configure("cleanup.policy", "compact")
    await replica.stop()


async def compaction_switched_off(replica: Replica) -> None:
    await _compact_both(replica)
    replica.configure("cleanup.policy", "delete")
    await write(replica, "rk krrk kk")
    await replica.stop()


async def copied_gaps(replica: Replica) -> None:
    """A new replica of a topic that was once compacted. Its active segment has gaps, too."""
    await write(replica, "k_kr_k _k+r_kk krrk k+k_rk k_k")
    await replica.stop()


async def copied_gaps_and_restarts(replica: Replica) -> None:
    """The process that closes a segment is not the one that has copied its gaps."""
    await write(replica, "k_kr")
    await replica.kill()
    await replica.start()
    await write(replica, "k k_r")
    await replica.log.flush_and_mark()
    await replica.flush()
    await replica.kill()
    await replica.start()
    await write(replica, "+kk k_r")
    await replica.stop()
    await replica.start()
    await write(replica, "kk krrk kk")
    await replica.stop()


async def unsealed(replica: Replica) -> None:
    """Release 0.2.0 has sealed only compacted segments."""
    await plain(replica)
    for path in stored.files_of(replica.disk, NAME):
        if path.endswith(".raftlog-checksums"):
            replica.disk.remove(path)
    replica.disk.sync_tree("/")


def _leave_as_kafka(replica: Replica) -> None:
    """Remove raftlog's own files, and the tags and checksums in the checkpoints."""
    for path, content in replica.snapshot().files().items():
        if "raftlog-" in path:
            replica.disk.remove(path)
        elif path.endswith("log-start-offset-checkpoint"):
            replica.disk.replace(path, b"0\n0\n")  # It omits a start at the first segment's base.
        elif path.endswith("-checkpoint"):
            replica.disk.replace(path, b"\n".join(map(bytes.rstrip, content.split(b"\n"))))
    replica.disk.sync_tree("/")
    replica.register(OWN_ID, is_kafka=True)


async def kafka(replica: Replica) -> None:
    await after_retention(replica)
    _leave_as_kafka(replica)


async def kafka_compacted(replica: Replica) -> None:
    """Kafka's cleaner also leaves gaps at the ends of segments."""
    replica.configure("cleanup.policy", "compact")
    await write(replica, "k_kk_| _k+k_k_| k_kk|")
    await replica.logs.checkpoint_cleaned(NAME, replica.ledger.end_offset)
    await write(replica, "r+krk kk")
    await replica.stop()
    _leave_as_kafka(replica)


async def adopted(replica: Replica) -> None:
    await kafka_compacted(replica)
    await replica.start()
    await replica.scrub()
    await replica.stop()


async def mirror(replica: Replica) -> None:
    replica.configure("mirror.source", "cluster/topic")
    await write(replica, "kerk E k+rek EE krrk k+k")
    await replica.stop()


async def across_2_31(replica: Replica) -> None:
    replica.ledger = replica.ledger.emptied(FAR - 18)
    await replica.start_at(FAR - 18)
    await plain(replica)


async def gaps_of_2_31(replica: Replica) -> None:
    replica.configure("cleanup.policy", "compact")
    await write(replica, "k_rk > k+rk >> k_kk| r+krk kk")
    await replica.stop()


HISTORIES: Final = (
    plain,
    after_retention,
    after_truncation,
    compacted,
    compaction_switched_on,
    compaction_switched_off,
    copied_gaps,
    copied_gaps_and_restarts,
    unsealed,
    kafka,
    kafka_compacted,
    adopted,
    mirror,
    across_2_31,
    gaps_of_2_31,
)
