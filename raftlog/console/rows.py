"""The parts of records that a list keeps while it reads them: their beginnings, their fields and
their formats.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftlog.records.text.lines import Consumed

from .fields import Cells, cells_of
from .markup import shortened

if TYPE_CHECKING:
    from raftlog.records.schemas.codec import SchemaId
    from raftlog.records.schemas.conversion import Decoder


class Rows:
    """`decode` and `shorten` are for `read_page`, which shortens a record directly after it has
    decoded it.
    """

    def __init__(self, decoder: Decoder | None, chosen: Sequence[str]) -> None:
        self._decoder = decoder
        self._chosen = chosen
        # The latest record, before and after decoding.
        self._decoded: tuple[Consumed, Consumed] | None = None
        self._cells: dict[tuple[int, int], Cells | None] = {}
        self._schemas: dict[tuple[int, int], SchemaId] = {}

    def decode(self, raw: Consumed) -> Consumed:
        self._decoded = raw, raw if self._decoder is None else self._decoder(raw)
        return self._decoded[1]

    def shorten(self, record: Consumed) -> Consumed:
        place = (record.partition, record.offset)
        value = shortened(record.value)
        is_decoded = self._decoded is not None and self._decoded[1] is record
        if (
            is_decoded
            and self._decoder
            and self._decoded
            and (schema := self._decoder.schemas_of(*self._decoded).get("value")) is not None
        ):
            self._schemas[place] = schema
        if value != record.value:  # Short values are parsed later, and only if they are shown.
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
        return (
            "bytes" if b"\0" in value or "\ufffd" in value.decode(errors="replace")[:-1] else "text"
        )
