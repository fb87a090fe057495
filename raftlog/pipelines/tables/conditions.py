"""Predicate pushdown: finds the partitions, offsets and times that a condition can match.

Arrow skips a file of a data set if the condition contradicts what is known about that file. This
module describes files that do not exist, such as "partition 3, offsets up to 100", and asks Arrow
whether it would skip them. If Arrow can't prove a contradiction, more records are read, and the
result of the query is the same.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
from pyarrow.fs import LocalFileSystem

from .columns import OFFSET, PARTITION, TIMESTAMP, TIMESTAMP_TYPE
from .scan import Offsets
from .table import TIMES_MS, Cut


def cut_for(condition: pc.Expression | None, schema: pa.Schema, offsets: Offsets) -> Cut:
    """Return a part of a topic that has all rows for which the condition is true."""
    if condition is None:
        return Cut(offsets)
    file_format = ds.IpcFileFormat()
    file_system = LocalFileSystem()

    def is_possible(known: pc.Expression) -> bool:
        dataset = ds.FileSystemDataset.from_paths(
            ["unused"], schema, file_format, file_system, [known]
        )
        return any(True for _ in dataset.get_fragments(condition))

    def narrowed(
        numbers: range,
        column: str,
        scalar: Callable[[int], pa.Scalar],
        known: pc.Expression | None = None,
    ) -> range:
        """Remove from both ends of the range the numbers that the condition excludes.

        This is safe, because each binary search ends next to a number for which Arrow has proven
        the contradiction.
        """

        def may_match(bound: pc.Expression) -> bool:
            return is_possible(bound if known is None else known & bound)

        def first(test: Callable[[int], bool], among: range) -> int:
            return 0 if not among or test(among[0]) else bisect_left(among, True, key=test)

        field = pc.field(column)
        excluded_at_start = first(lambda number: may_match(field <= scalar(number)), numbers)
        numbers = numbers[excluded_at_start:]
        excluded_at_end = first(lambda number: may_match(field >= scalar(number)), numbers[::-1])
        return numbers[: len(numbers) - excluded_at_end]

    by_partition = {
        partition: pc.field(PARTITION) == pa.scalar(partition, pa.int32()) for partition in offsets
    }
    found = {
        partition: narrowed(
            each, OFFSET, lambda offset: pa.scalar(offset, pa.int64()), by_partition[partition]
        )
        for partition, each in offsets.items()
    }
    if is_possible(pc.field(TIMESTAMP).is_null()):  # Records without a time may be anywhere.
        return Cut(found)
    times_ms = narrowed(
        TIMES_MS, TIMESTAMP, lambda time_ms: pa.scalar(time_ms * 1000, TIMESTAMP_TYPE)
    )
    return Cut(found, times_ms.start, times_ms.stop) if times_ms else Cut({})
