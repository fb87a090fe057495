"""Records as `raftlog capture` writes them."""

from __future__ import annotations

import json
from typing import Any

from raftlog import Record

COLUMNS = {"id": "integer", "n": "integer", "big": "text"}
UNCHANGED = "__debezium_unavailable_value"


def change(
    op: str,
    key: int | None = None,
    *,
    partition: int = 0,
    columns: dict[str, str] | None = COLUMNS,
    ts_us: int = 1,
    literals: str | None = None,
    source: dict[str, Any] | None = None,
    **values: Any,
) -> Record:
    """Return an envelope. Without `columns`, it is Debezium's own, without a schema."""
    row = None if op == "t" else {"id": key, **values}
    rows = {"before": row, "after": None} if op == "d" else {"before": None, "after": row}
    no_key = "{}" if op == "t" and columns else None
    headers = {"raftlog.columns": json.dumps(columns)} if columns else {}
    return Record(
        rows | {"source": source or {}, "op": op, "ts_us": ts_us},
        key=no_key if key is None else json.dumps({"id": key}),
        headers=headers | ({"raftlog.literals": literals} if literals else {}),
        partition=partition,
    )


def unreadable(key: int) -> Record:
    """Return an event of a capture whose value can't be parsed."""
    headers = {"raftlog.columns": json.dumps(COLUMNS)}
    return Record(b"{", key=json.dumps({"id": key}), headers=headers, partition=0)


def tombstone(key: int, *, partition: int = 0) -> Record:
    return Record(None, key=json.dumps({"id": key}), partition=partition)
