"""Finds the partitions, offsets and times outside which a condition of a query can't be true.

Arrow skips the files of a data set if a condition contradicts what is known of them. This module
asks it about files that do not exist. If Arrow can't prove a contradiction, more is read, and the
result is the same.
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
    files = ds.IpcFileFormat(), LocalFileSystem()

    def is_possible(known: pc.Expression) -> bool:
        return any(
            True
            for _ in ds.FileSystemDataset.from_paths(
                ["unused"], schema, *files, [known]
            ).get_fragments(condition)
        )

    def narrowed(
        numbers: range,
        column: str,
        scalar: Callable[[int], pa.Scalar],
        known: pc.Expression | None = None,
    ) -> range:
        """Each bound is proven: the search ends next to a number for which Arrow has found the
        contradiction.
        """

        def holds(bound: pc.Expression) -> bool:
            return is_possible(bound if known is None else known & bound)

        def first(test: Callable[[int], bool], among: range) -> int:
            return 0 if not among or test(among[0]) else bisect_left(among, True, key=test)

        numbers = numbers[
            first(lambda number: holds(pc.field(column) <= scalar(number)), numbers) :
        ]
        return numbers[
            : len(numbers)
            - first(lambda number: holds(pc.field(column) >= scalar(number)), numbers[::-1])
        ]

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
