"""The declared types of the cells of a CSV."""

import pytest

from raftlog.records.declared_types import parse_type
from raftlog.records.formats.problems import Mismatch
from raftlog.records.formats.values import Cell
from raftlog.records.typed_cells import _value_of


@pytest.mark.parametrize("unit", ["s", "ns"])
@pytest.mark.parametrize("number", ["1700000000000", "20260131"])
def test_a_time_in_another_unit_is_refused(unit: str, number: str) -> None:
    with pytest.raises(Mismatch, match="another unit"):
        _value_of(Cell(number), parse_type(f"timestamp({unit})"))
