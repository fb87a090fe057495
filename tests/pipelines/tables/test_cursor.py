"""Copies strings out of a buffer. Short and long ones take different paths."""

from __future__ import annotations

from random import Random

import numpy as np
import pyarrow as pa
import pytest

from raftlog.pipelines.tables.cursor import Cursor


@pytest.mark.parametrize("count", [0, 1, 4, 5, 40_000])
@pytest.mark.parametrize("sizes", [(3, 0), (900, 0, 1000), (2000, None)], ids=str)
def test_strings_are_taken_without_their_gaps(count: int, sizes: tuple[int | None, ...]) -> None:
    chance = Random(count)
    wanted = [None if size is None else chance.randbytes(size) for size in (sizes * count)[:count]]
    cursor = Cursor.over(pa.array([b"<%b>" % (each or b"") for each in wanted], pa.binary()))
    cursor.at += 1
    is_null = np.array([each is None for each in wanted], bool)
    found = cursor.take(cursor.ends - cursor.at - 1, is_null)
    found.validate(full=True)
    assert found.to_pylist() == wanted
