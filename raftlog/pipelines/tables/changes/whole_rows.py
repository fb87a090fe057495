"""Decodes a chunk of JSON change events into one list for each column.

Each event must have a whole row: the same fields as the others, and no placeholder for a value that
the source has left out. Snapshots are like this, and so are most inserts and updates. This is
faster than a dict and a `Change` for each record. One other record leaves the chunk to parsing.py.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import lru_cache
from itertools import chain
from typing import Annotated, Any, Final, Literal, NamedTuple

import msgspec
from msgspec import Raw

from raftlog.clients.records.captured.placeholders import PLACEHOLDERS
from raftlog.clients.records.captured.values import PLACEHOLDER

from .change import Form
from .layout import COLUMNS_MAX

DECODERS_KEPT_MAX: Final = 8

type EventTime = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class _Envelope[Row](msgspec.Struct, kw_only=True, gc=False):
    """A stricter `parsing.Envelope`. It keeps the unused fields, to refuse the same bad values."""

    before: dict[str, Any] | None = None
    after: Row
    source: Raw
    op: Literal["r", "c", "u"]
    ts_us: EventTime | None = None


class WholeRows(NamedTuple):
    """The events of one chunk, as columns. Each list has one item for each record."""

    form: Form
    ops: list[str]
    times_us: list[int | None]
    columns: dict[str, list[Any]]  # By field.


def whole_rows(
    blocks: Iterable[list[bytes]], form: Form, suspects: tuple[str, ...], unused: Collection[str]
) -> WholeRows | None:
    """Return the events as columns, or None if a row may have a placeholder.

    Also return None if `form` has no fields, or too many. In the fields `suspects`, a placeholder
    may be base64, a list or JSON.
    Raises one of UNREADABLE if a value is not an envelope with exactly the fields of `form`.
    The fields `unused` are skipped without a check, and so is then any field that `form` lacks.
    """
    if not 0 < len(form.kinds) <= COLUMNS_MAX:
        return None
    fields = tuple(field for field in form.kinds if field not in unused)
    decoder = _decoder_for(fields, skips_others=len(fields) < len(form.kinds))
    cells: list[Any] = []
    ops: list[str] = []
    times_us: list[int | None] = []
    # An envelope keeps its value alive. Freeing each block early keeps the work in the CPU's cache.
    for values in blocks:
        envelopes = list(map(decoder.decode, values))
        rows = [each.after for each in envelopes]
        cells += chain.from_iterable(map(msgspec.structs.astuple, rows))
        ops += [each.op for each in envelopes]
        times_us += [each.ts_us for each in envelopes]
    columns = {field: cells[index :: len(fields)] for index, field in enumerate(fields)}

    suspected = chain.from_iterable(columns.get(field, ()) for field in suspects)
    if PLACEHOLDER in cells or any(cell in PLACEHOLDERS for cell in suspected):
        return None
    return WholeRows(form, ops, times_us, columns)


@lru_cache(DECODERS_KEPT_MAX)
def _decoder_for(
    fields: tuple[str, ...], *, skips_others: bool
) -> msgspec.json.Decoder[_Envelope[Any]]:
    # The name of a field need not be a Python identifier.
    attributes = {f"field_{index}": field for index, field in enumerate(fields)}
    row_type = msgspec.defstruct(
        "Row", list(attributes), rename=attributes, forbid_unknown_fields=not skips_others, gc=False
    )
    # A fraction keeps its digits.
    return msgspec.json.Decoder(_Envelope[row_type], float_hook=Raw)  # type: ignore[valid-type]
