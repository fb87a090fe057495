"""Keeps what a list shows of each record: its beginning, its fields and its format."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftlog.base.ids import WINDOW_HEADER
from raftlog.clients.records.text.record_types import Consumed

from .fields import Cells, cells_of
from .markup import shortened

if TYPE_CHECKING:
    from raftlog.clients.records.schemas.codec import SchemaId
    from raftlog.clients.records.schemas.conversion import Decoder


class Rows:
    """The rows of one list of records.

    `decode` and `shorten` are callbacks for `read_page`, which shortens a record directly after
    decoding it.
    """

    def __init__(self, decoder: Decoder | None, chosen: Sequence[str]) -> None:
        self.has_window_header = False
        self._decoder = decoder
        self._chosen = chosen
        # The latest record, before and after decoding.
        self._decoded: tuple[Consumed, Consumed] | None = None
        self._cells: dict[tuple[int, int], Cells | None] = {}
        self._schemas: dict[tuple[int, int], SchemaId | None] = {}

    def decode(self, raw: Consumed) -> Consumed:
        decoded = raw if self._decoder is None else self._decoder(raw)
        self._decoded = (raw, decoded)
        return decoded

    def shorten(self, record: Consumed) -> Consumed:
        place = (record.partition, record.offset)
        self.has_window_header |= WINDOW_HEADER in dict(record.headers)
        value = shortened(record.value)
        # `read_page` stops decoding when that takes too long.
        if self._decoder and self._decoded and self._decoded[1] is record:
            self._schemas[place] = self._decoder.schemas_of(*self._decoded).get("value")
        # Parse a long value before its end is dropped. Short ones are parsed only if they are
        # shown.
        if value != record.value:
            self._cells[place] = cells_of(record.value, self._chosen)
        return record._replace(key=shortened(record.key), value=value, headers=[])

    def cells(self, record: Consumed) -> Cells | None:
        """Return the fields of a shortened record, or None if its value is no JSON object."""
        place = record.partition, record.offset
        if place not in self._cells:
            self._cells[place] = cells_of(record.value, self._chosen)
        return self._cells[place]

    def format(self, record: Consumed) -> SchemaId | str:
        """Return the schema of a shortened value, or else `JSON`, `text` or `bytes`."""
        if (schema := self._schemas.get((record.partition, record.offset))) is not None:
            return schema
        value = record.value or b""
        if self.cells(record) is not None or value.startswith((b'{"', b"[{", b'["')):
            return "JSON"
        # The last character is ignored, because shortening may have split it.
        return (
            "bytes" if b"\0" in value or "\ufffd" in value.decode(errors="replace")[:-1] else "text"
        )
