"""The texts that `sink --postgres` gives PostgreSQL for numbers and booleans."""

from __future__ import annotations

import pytest
from msgspec import Raw

from raftlog.pipelines.jobs.sink.postgres.text import texts_of


@pytest.mark.parametrize(
    ("values", "texts"),
    [
        ([], []),
        ([None], [None]),
        ([None, -1, 2**70], [None, "-1", "1180591620717411303424"]),
        ([Raw(b"1.50"), 2, Raw(b"1e400"), None], ["1.50", "2", "1e400", None]),
        ([True, None, False], ["true", None, "false"]),
        ([1, "null", "a,b", [1, 2]], ["1", "null", "a,b", "[1, 2]"]),
    ],
)
def test_each_value_keeps_its_digits_and_its_place(values: list, texts: list) -> None:
    assert texts_of(values, "text", "text").to_pylist() == texts
