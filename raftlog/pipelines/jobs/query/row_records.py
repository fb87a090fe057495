"""Turns the rows of a query into the records of its target."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.base.text.exact_json import loads, text_of
from raftlog.clients.records.schemas.codec import header_of
from raftlog.clients.records.text.record_types import Headers, Record
from raftlog.pipelines.tables.columns import KEY, OF_RECORD, TIMESTAMP, TIMESTAMP_TYPE, WHOLE_VALUE
from raftlog.pipelines.tables.formats.types import JSON, VALUE
from raftlog.pipelines.tables.typed_records import Guessed, types_header, with_header_types
from raftlog.pipelines.tables.writing import Rows

from .options import WINDOW_START
from .output import WRITTEN_COLUMNS

# These headers of the source describe its own encoding.
ENCODING_HEADERS: Final = ("raftlog.", header_of("key"), header_of("value"))
NULL_KEY: Final = rb"\N"  # A compacted topic needs a key, also for a total and for the null group.
EARLIEST_TIME: Final = pa.scalar(1000, TIMESTAMP_TYPE)  # librdkafka can't send an earlier one.

type KeysAndValues = tuple[list[bytes], list[bytes | None]]


class RowRecords:
    """`is_text` and `guessed` are those of the `Source`. The methods raise ClientError.

    Earlier rows have `named` the types of some fields. Readers hold a field to such a type, so the
    header continues to name it.
    """

    def __init__(
        self,
        key: Sequence[str],
        *,
        is_text: bool,
        guessed: Guessed,
        named: Collection[str] = (),
        warn: Callable[[str], None],
    ) -> None:
        self._key = key
        self._is_text = is_text
        self._guessed = guessed
        self._unnamed = frozenset((name, kind) for name, kind in guessed if name not in named)
        self._warn = warn
        self.headers: Headers = []  # Each record needs these, too. The first rows set them.

    def of_step(self, rows: pa.Table) -> list[Record]:
        """Return the records for the rows of a query without windows."""
        if TIMESTAMP in rows.schema.names and rows[TIMESTAMP].type == TIMESTAMP_TYPE:
            is_early = pc.less(rows[TIMESTAMP], EARLIEST_TIME)
            times = pc.if_else(is_early, EARLIEST_TIME, rows[TIMESTAMP])
            rows = rows.set_column(rows.schema.get_field_index(TIMESTAMP), TIMESTAMP, times)
        key = self._key
        if len(key) == 1 and rows[key[0]].type == JSON and (key[0].lower(), JSON) in self._guessed:
            # The keys 7 and A7 are the same as if the field had only numbers, or only strings.
            texts = [text and text_of(loads(text)) for text in rows[key[0]].to_pylist()]
            rows = rows.select([name for name in rows.schema.names if name != KEY])
            rows = rows.append_column(KEY, pa.array(texts, pa.string()))
            key = ()
        return list(self._records_of(rows, key, WRITTEN_COLUMNS))

    def of_window(self, rows: pa.Table) -> list[Record]:
        """Return the records for the rows of one window. Their keys begin with its start."""
        return list(self._records_of(rows, (WINDOW_START, *self._key), ()))

    def of_view(self, rows: pa.Table) -> KeysAndValues:
        """Encode rows of a view. Without --key, they keep a column `_key`."""
        self.headers = []  # The types of a view change without a new start.
        keys, values = self._prepared(rows, self._key, (KEY,)).keys_and_values()
        return [NULL_KEY if key is None else key for key in keys], values

    def _records_of(
        self, rows: pa.Table, key: Sequence[str], own: Collection[str]
    ) -> Iterator[Record]:
        if not len(rows):
            return
        for record in self._prepared(rows, key, own).records():
            if record.headers:
                kept = [each for each in record.headers if not each[0].startswith(ENCODING_HEADERS)]
                yield record._replace(headers=kept)
            else:
                yield record

    def _prepared(self, rows: pa.Table, key: Sequence[str], own: Collection[str]) -> Rows:
        """Choose the columns to write, and set the `headers`.

        `own` names the columns such as `_key` that become parts of a record. The others that every
        topic has are left out.
        """
        names = [name for name in rows.schema.names if name not in OF_RECORD]
        is_whole = (
            self._is_text and names == [VALUE] and rows[VALUE].type in (pa.string(), pa.binary())
        )
        rows = rows.select([name for name in rows.schema.names if name in (*names, *key, *own)])
        if not is_whole:
            rows = with_header_types(rows)
            self.headers = self.headers or [types_header(rows.schema, self._unnamed)]
        else:
            field = rows.schema.field(VALUE).with_metadata({WHOLE_VALUE: "true"})
            rows = rows.set_column(rows.schema.get_field_index(VALUE), field, rows[VALUE])
        key_column = key[0] if len(key) == 1 else key or None
        return Rows(rows.to_reader(), key_column, warn=self._warn)
