"""A derived file that is removed before its first sync does not stop its log."""

from __future__ import annotations

import pytest
from storage_helpers import TOPIC_ID, append, batch, new_log, open_log, read_all, run

from raftlog.node.core.log.transactions import AbortedTransaction
from raftlog.node.storage.segments.segment_files import (
    ABORTED_INDEX_SUFFIX,
    CHECKSUMS_SUFFIX,
    INDEX_SUFFIX,
    file_name,
)
from raftlog.node.storage.side_files.checkpoints import PARTITION_METADATA
from raftlog.testing.simulation.memory_files import MemoryFiles

SEGMENT_FILES = [
    file_name(0, suffix) for suffix in (INDEX_SUFFIX, ABORTED_INDEX_SUFFIX, CHECKSUMS_SUFFIX)
]


@pytest.mark.parametrize("name", [*SEGMENT_FILES, PARTITION_METADATA])
def test_the_log_closes_cleanly(name: str) -> None:
    files = MemoryFiles()
    log = new_log(files, cleanup_policy=("compact",))
    append(log, batch())
    log.segments.add_aborted(AbortedTransaction(5, 0, 0, 1))
    log.roll()
    append(log, batch())
    records = read_all(log)
    assert name in files.list(log.directory)
    files.remove(f"{log.directory}/{name}")

    run(log.close())

    opened = open_log(files, clean_shutdown=True, recovery_point=2)
    assert read_all(opened) == records
    assert opened.topic_id == TOPIC_ID


def test_aborted_transactions_are_not_believed_without_their_checksum() -> None:
    files = MemoryFiles()
    log = new_log(files)
    append(log, batch())
    log.segments.add_aborted(AbortedTransaction(5, 0, 0, 1))  # The batches contradict this.
    log.roll()
    append(log, batch())
    run(log.close())
    files.replace(f"{log.directory}/{file_name(0, CHECKSUMS_SUFFIX)}", b"{")

    opened = open_log(files, clean_shutdown=True, recovery_point=2)
    assert opened.segments.aborted_between(0, 2) == []
