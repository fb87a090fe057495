"""The declared types of the cells of a CSV."""

import pytest

from raftlog.clients.records.formats.problems import Mismatch
from raftlog.clients.records.formats.values import Cell
from raftlog.clients.records.schemas.declared_types import parse_type
from raftlog.clients.records.schemas.typed_cells import _value_of


@pytest.mark.parametrize("unit", ["s", "ns"])
@pytest.mark.parametrize("number", ["1700000000000", "20260131"])
def test_a_time_in_another_unit_is_refused(unit: str, number: str) -> None:
    with pytest.raises(Mismatch, match="another unit"):
        _value_of(Cell(number), parse_type(f"timestamp({unit})"))


@pytest.mark.parametrize(
    ("number", "day"), [("-31536000", "1969-01-01"), ("63072000", "1972-01-01")]
)
def test_seconds_may_be_near_1970(number: str, day: str) -> None:
    assert _value_of(Cell(number), parse_type("timestamp(s)")) == f"{day}T00:00:00Z"
