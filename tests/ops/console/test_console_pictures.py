"""What the console draws and saves: the lag over time, and a result as CSV."""

from __future__ import annotations

import pyarrow as pa
import pytest

from raftlog.clients.admin.group_results import GroupDescription, GroupPartition
from raftlog.clients.connection.errors import ClientError
from raftlog.ops.console.fields import cells_of, change_columns, change_in
from raftlog.ops.console.lags import History
from raftlog.ops.console.query_process import csv_of


def test_the_lag_has_gaps_where_it_was_not_measured() -> None:
    history = History("g")
    for now_s, lag in ((0, 1), (3, 2), (60, 3), (63, None), (66, 5)):
        row = GroupPartition("orders", 0, 0, lag, lag, lag)
        group = GroupDescription("g", "stable", partitions=(row,))
        history.add(group, started_s=now_s, now_s=now_s)
    assert history.columns()["lag"] == [1, 2, None, 3, None, 5]


def test_text_stays_text_in_csv() -> None:
    table = pa.table({"=a": ["007", "=1+1", 'ü,"\n', "", None], "n": [7, -1, 2**62, 0, None]})
    assert csv_of(table.to_reader(), 1000).decode().split("\r\n") == [
        '\N{BOM}"\'=a","n"',
        '"007",7',
        '"\'=1+1",-1',
        f'"ü,""\n",{2**62}',
        '"",0',
        ",",
        "",
    ]


def test_a_row_with_only_a_null_is_not_an_empty_line() -> None:
    assert csv_of(pa.table({"n": [1, None]}).to_reader(), 100) == b'"n"\r\n1\r\n""\r\n'


def test_infinity_is_a_number() -> None:
    assert b"'" not in csv_of(pa.table({"n": [float("-inf")]}).to_reader(), 100)


def test_a_csv_file_is_whole_or_refused() -> None:
    table = pa.table({"text": ["x" * 3000] * 1500})
    assert csv_of(table.to_reader(), 10**7).count(b"x" * 3000) == 1500
    with pytest.raises(ClientError, match="add a limit"):
        csv_of(table.to_reader(), 10**6)


def test_a_page_of_deletes_has_the_columns_of_its_table() -> None:
    cells = cells_of(b'{"before": {"id": 1}, "after": null, "source": {"db": "a"}, "op": "d"}', ())
    assert cells is not None
    assert change_in(cells) == "delete"
    assert change_columns([cells]) == ["op", "after.id"]
    assert change_in(cells_of(b'{"op": "d", "id": 1}', ())) is None
