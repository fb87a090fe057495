"""A restore writes a record only if its partition has lost it."""

from pathlib import Path

import pytest

from raftlog.base.protocol.batches import Record, encode_batch, iterate_batches
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.log.placeholders import Placeholder, placeholders
from raftlog.ops.datadir.set_aside_records import Counts, History, Restoration, StoredSetAside


def sent_at(timestamp_ms: int) -> bytes:
    record = Record(0, timestamp_ms, b"key", b"value", ())
    return bytes(encode_batch([record], producer_id=7, producer_epoch=0, base_sequence=0))


GIVEN_UP = b"".join(placeholders(Placeholder.LOST, range(1), EpochCache(), timestamp_ms=1))
SHARED = History(high_watermark=1, shared_end=1)
DIVERGED = History(high_watermark=1)


@pytest.mark.parametrize(
    ("is_compacted", "history", "target", "expected"),
    [
        pytest.param(True, SHARED, b"", Counts(deleted=1), id="its tombstone is gone"),
        pytest.param(True, DIVERGED, b"", Counts(written=1), id="lost in an election"),
        pytest.param(True, SHARED, GIVEN_UP, Counts(written=1), id="lost to damage"),
        pytest.param(False, History(shared_end=1), b"", Counts(present=1), id="not committed yet"),
        pytest.param(False, DIVERGED, sent_at(2), Counts(present=1), id="retried and restamped"),
        pytest.param(False, History(), sent_at(2), Counts(written=1), id="another topic"),
    ],
)
def test_a_record_that_readers_do_not_get(
    tmp_path: Path, is_compacted: bool, history: History, target: bytes, expected: Counts
) -> None:
    path = tmp_path / f"aside+t-0.{0:032}-stray"
    path.mkdir()
    (path / f"{0:020}.log").write_bytes(sent_at(1))
    restoration = Restoration(
        StoredSetAside.at(str(path)), is_compacted=is_compacted, batch_mib_max=1
    )
    restoration.history = history
    restoration.see(iterate_batches(target), is_own=True)
    missing = list(restoration.missing(with_undecided=False, with_deleted=False))
    assert (len(missing), restoration.counts) == (expected.written, expected)
