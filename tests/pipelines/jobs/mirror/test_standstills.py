"""A mirror names a topic that stands still while the others move."""

from __future__ import annotations

from unittest import mock

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.pipelines.job_state.problems import Cause
from raftlog.pipelines.jobs.mirror.source import Bounds
from raftlog.pipelines.jobs.mirror.standstills import Standstills
from raftlog.pipelines.jobs.mirror.topics import MirroredPartition


@pytest.mark.parametrize(
    ("waited_s", "is_busy", "is_named"), [(96, False, True), (94, False, False), (96, True, False)]
)
def test_one_topic_stands_still(waited_s: int, is_busy: bool, is_named: bool) -> None:
    partitions = [
        MirroredPartition(
            TopicPartition(name, 0), mock.Mock(), offset=offset, bounds=Bounds(0, 9, 9)
        )
        for name, offset in (("moving", 1), ("still", 1), ("quiet", 9))
    ]
    watch = Standstills(mock.Mock(), interval_s=5)
    watch.observe(partitions, is_busy=is_busy, now_s=0)
    partitions[0].offset = 2
    watch.observe(partitions, is_busy=is_busy, now_s=waited_s)
    found = [(each.code, each.subject, each.figures["records"]) for each in watch.problems]
    assert found == ([(Cause.STANDS_STILL, "still", 8)] if is_named else [])
