"""Decodes records for the layout of a table, and finds the layouts that further records need."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache, partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.records.schemas.codec import Part, SchemaId
from raftlog.clients.records.schemas.conversion import PARTS, subject_of
from raftlog.clients.records.schemas.declared_types import Place
from raftlog.clients.records.schemas.registry import SchemaRegistry
from raftlog.pipelines.tables import SAMPLE_DEFAULT
from raftlog.pipelines.tables.client import NO_REGISTRY, TableClient
from raftlog.pipelines.tables.columns import ERROR, PARTITION, RAW_KEY, RAW_VALUE
from raftlog.pipelines.tables.declared import Declared, Wanted, option_for_keys
from raftlog.pipelines.tables.decoding import Decoder, null_word_warner
from raftlog.pipelines.tables.formats.evolution import Renaming
from raftlog.pipelines.tables.formats.misfits import Misfit
from raftlog.pipelines.tables.formats.places import covers, type_at
from raftlog.pipelines.tables.formats.rule import Change, Source
from raftlog.pipelines.tables.formats.shapes import NO_SKIPS, Skips
from raftlog.pipelines.tables.formats.summary import NOTHING, Summary
from raftlog.pipelines.tables.formats.types import UNKNOWN
from raftlog.pipelines.tables.lake_partitions import unfit_for_partitions
from raftlog.pipelines.tables.misspellings import misspellings
from raftlog.pipelines.tables.origin import Origin, binary_format
from raftlog.pipelines.tables.sampling import Survey, sample_of
from raftlog.pipelines.tables.scan import Offsets, Scanner, Topic, count_of
from raftlog.pipelines.tables.table import Cut, TopicTable
from raftlog.pipelines.tables.unpacking import unpack

from ..bad_records.rows import with_errors
from ..stores.layout import REFUSALS, TEXT_KEYS, Fields, Layout, column_of, refusals_of
from ..stores.store import Store
from .advice import advice_for
from .late_fields import whole_value_as_field, with_fields
from .new_schemas import is_declared, renamed
from .rewriting import Rewrite


class Growth(NamedTuple):
    """Two layouts that have the new fields of some records, and the wider types of plain JSON."""

    best: Layout  # This one also has the types of first keys, and the new names of schemas.
    fallback: Layout
    refused: list[Change]
    renamings: list[Renaming]  # Only `best` has them.
    declared_renamings: list[Renaming]  # None has them, because declared columns never change.


class RowMisfit(NamedTuple):
    """A misfit in the key or the value of the record at the index `row`."""

    row: int
    part: Part
    misfit: Misfit


class LayoutReader:
    """Decodes the records of one sink. Call `use` first. The methods raise ClientError."""

    def __init__(
        self,
        client: TableClient,
        topic: Topic,
        store: Store,
        registry_url: str | None,
        warn: Callable[[str], None],
        *,
        option: Callable[[str], str],
    ) -> None:
        """`option` formats a declaration as the user would write it."""
        self.option = option
        self._client = client
        self._topic = topic
        self._store = store
        self._on_null_word = null_word_warner(topic.name, warn)
        self._registry_url = registry_url
        self._registry: SchemaRegistry | None = None
        self._versions: dict[Part, tuple[SchemaId, ...]] = dict.fromkeys(PARTS, ())
        self._schema_count = 0
        self.layout = Layout()

    def find_registry(self) -> SchemaRegistry | None:
        self._registry = self._registry or self._client.registry(self._registry_url)
        return self._registry

    def use(self, layout: Layout) -> None:
        """Decode all further records with this layout."""
        before = self.layout
        self.layout = layout
        if before == Layout() or not layout.has_columns_of(before):
            self._make_decoders()

    def _make_decoders(self) -> None:
        layout = self.layout
        self._decoders = {part: self._decoder(part, layout.fields_of(part)) for part in PARTS}
        self.table = TopicTable(
            self._client.session(),
            self._topic,
            keys=self._decoders["key"],
            values=self._decoders["value"],
        )
        self.empty = pa.table(self._for_table(self.table.decoded(unpack([]))))
        self._schema_count = 0

    def rewrite_to(self, layout: Layout) -> Rewrite:
        """Return the conversion of the rows from the current layout to another."""
        return Rewrite(
            self.layout, layout, self._store.column_name, partial(self._decoder, "value")
        )

    def _decoder(self, part: Part, fields: Fields, skips: Skips = NO_SKIPS) -> Decoder:
        if part == "key" and fields == Fields():
            fields = TEXT_KEYS
        registry = self.find_registry() if fields.has_schemas else None
        if fields.has_schemas and registry is None:
            raise ClientError(
                f"the records of {self._store.place} have schemas; "
                "name their registry with --registry"
            )
        codec = None if registry is None else registry.codec
        origin = Origin(
            part,
            subject_of(self._topic.name, part),
            codec,
            self._versions[part],
            binary_format(fields.schema),
        )
        # The advice is cached, because it is needed for each bad record.
        advice = lru_cache(partial(advice_for, self.layout, self.option))
        option = advice if part == "value" else option_for_keys(advice)
        return Decoder(
            origin,
            fields.type,
            is_whole=fields.is_whole,
            declared=frozenset(fields.declared),
            option=option,
            skips=skips,
            on_null_word=self._on_null_word if part == "value" else None,
        )

    def first_layout(
        self, scanner: Scanner, offsets: Offsets, wanted: Wanted, warn: Callable[[str], None]
    ) -> Layout | None:
        """Return the layout of a new table, or None if there is no record to choose it by."""
        declared = wanted.resolve(self.find_registry)
        surveys = self._surveys(Layout(), sample_of(scanner, offsets, SAMPLE_DEFAULT), declared)
        if surveys is None:
            return None
        of_keys, of_values = surveys
        if of_values.record_count < count_of(offsets):
            of_values.cover(
                scanner, Cut(offsets), lambda each: self._client.retained(self._topic, each)
            )
        # The bytes of a captured table could not be erased, so its types widen like an old table's.
        is_captured = self._client.definitions.of(self._topic.name) is not None
        keys, _ = self._grown(Fields(), of_keys)
        values, _ = self._grown(Fields(summary=None if is_captured else NOTHING), of_values)
        self.check_names(declared, values, warn)
        return Layout(keys, values, may_widen=True).declaring(declared)

    def layout_with_fields(self, sample: Iterable[pa.RecordBatch]) -> Layout | None:
        """Return a layout with fields for a table of text or bytes.

        Return None unless most of these records are objects, or one of them has a schema.
        """
        surveys = self._surveys(self.layout, sample, Declared())
        assert surveys is not None
        _, survey = surveys
        if not survey.has_mostly_fields and not survey.has_schemas:
            return None
        values, _ = self._grown(whole_value_as_field(self.layout.values), survey)
        return self.layout._replace(values=values)

    def rows_with_fields(self, rows: pa.Table) -> pa.Table:
        """Convert the rows of a table of text or bytes to the new fields.

        Call `use` with the result of `layout_with_fields` first.
        """
        return with_fields(self.layout, self._decoders["value"], self._store, rows)

    def _summary_with(self, rows: pa.RecordBatch) -> Summary | None:
        """Return the summary of the layout, with those of the decoded `rows` that fit exactly."""
        values = self.layout.values
        if values.summary is None or not self.layout.keeps_bytes:
            return values.summary
        source = values.field.source
        guessed = {
            field.name: column
            for field, column in zip(values.type, rows.columns, strict=False)
            if source((field.name,)) == Source.GUESSED or types.is_nested(field.type)
            if field.name in values.summary.fields
        }
        if not guessed:
            return values.summary
        cells = pa.StructArray.from_arrays(list(guessed.values()), list(guessed))
        if rows[RAW_VALUE].null_count < len(rows):
            cells = cells.filter(rows[RAW_VALUE].is_null())
        return values.summary.with_cells(cells)

    def growth(
        self,
        raw: pa.RecordBatch,
        rows: pa.RecordBatch,
        allows: Callable[[Change], bool],
        stored: Mapping[Place, Summary],
    ) -> Growth | None:
        """Return the layouts for these records, which were decoded as `rows`.

        Return None if they add nothing to the layout. If there is a result, the decoders may have
        changed, so decode the records again.
        """
        summary = self._summary_with(rows)
        may_need_column = pc.or_(rows[ERROR].is_valid(), rows[RAW_VALUE].is_valid())
        if self.layout.keys == Fields():
            may_need_column = pa.array(
                np.asarray(may_need_column) | np.asarray(raw["key"].is_valid())
            )
        schema_count = sum(decoder.schema_count for decoder in self._decoders.values())
        is_known = summary == self.layout.values.summary and schema_count == self._schema_count
        if is_known and not may_need_column.true_count:
            return None
        self._schema_count = schema_count
        candidates = pa.concat_batches(
            [raw[:1], self._first_with_schemas(raw), raw.filter(may_need_column)]
        )
        versions = dict(self._versions)
        surveys = self._surveys(
            self.layout, [candidates], Declared(schema=self.layout.values.schema)
        )
        assert surveys is not None
        if versions != self._versions:
            self._make_decoders()
        grown = partial(
            Fields.grown, allows=allows, stored=stored, joins_names=self._store.JOINS_NAMES
        )
        return self._growth(self.layout.values._replace(summary=summary), grown, *surveys)

    def check_names(self, declared: Declared, values: Fields, warn: Callable[[str], None]) -> None:
        """Warn about declared names that seem misspelt.

        Such a name would add a permanent column, and leave the intended one unchanged. Raises
        InvalidArgument if it differs from a field's name only in case.
        """
        for each in misspellings(declared.of_values().columns, values.type):
            problem = f"{self._store.place}: a type is declared for {each.declared}"
            if each.differs_only_in_case:
                raise InvalidArgument(f"{problem}, but the field is named {each.found}")
            warn(f"{problem}, which becomes a new column beside {each.found}; check the spelling")

    def _first_with_schemas(self, raw: pa.RecordBatch) -> pa.RecordBatch:
        """Return the first records whose key or value names a schema, except the very first record.

        A survey asks for the versions of a subject only if it sees such a record.
        """
        firsts = (decoder.first_with_schema(raw) for decoder in self._decoders.values())
        rows = {row for row in firsts if row is not None}
        return raw.take(pa.array(sorted(rows - {0}), pa.int64()))

    def _grown(self, fields: Fields, survey: Survey) -> tuple[Fields, list[Change]]:
        """Only add fields."""
        return fields.grown(survey, lambda _: False, {}, joins_names=self._store.JOINS_NAMES)

    def _growth(
        self,
        old: Fields,
        grown: Callable[[Fields, Survey], tuple[Fields, list[Change]]],
        key_survey: Survey,
        survey: Survey,
    ) -> Growth:
        keys, _ = self._grown(self.layout.keys, key_survey)
        values, refused = grown(old, survey)
        is_first_key = self.layout.keys == Fields()
        fallback = self.layout._replace(
            keys=keys.in_text_column() if is_first_key else keys, values=values
        )
        renamings = [each for each in survey.renamings() if renamed(old, [each]) != old]
        if renamings:
            values, _ = grown(renamed(old, survey.renamings()), survey)
        declared = [
            each
            for each in survey.renamings()
            if is_declared(old, each.outer, each.old, each.new)
            and type_at(old.type, (*each.outer, each.old)) != UNKNOWN
        ]
        best = self.layout._replace(keys=keys, values=values)
        return Growth(best, fallback, refused, renamings, declared)

    def _surveys(
        self, layout: Layout, sample: Iterable[pa.RecordBatch], declared: Declared
    ) -> tuple[Survey, Survey] | None:
        """Return the surveys of the keys and of the values, or None if there are no records."""
        is_named = self._registry_url is not None or layout.keys.has_schemas
        keys, values = self._client.surveys(self._topic, self.find_registry, is_named=is_named)
        keys.is_structured = layout.keys.is_structured
        values.is_structured = layout.values.is_structured
        keys.has_text_times = values.has_text_times = True
        values.declare(declared.of_values())
        count = 0
        for raw in sample:
            values.add(raw)
            keys.add(raw)
            count += len(raw)
        if values.lacks_schemas and layout.values == Fields() and self._registry_url != NO_REGISTRY:
            problem = f"{self._topic.name}: the values seem to have a schema that no registry has"
            raise ClientError(
                f"{problem}; name their registry with --registry, "
                f"or keep them as bytes with --registry {NO_REGISTRY}"
            )
        for part, survey in zip(PARTS, (keys, values), strict=True):
            self._versions[part] = survey.versions or self._versions[part]
        return (keys, values) if count else None

    def misfits(self, raw: pa.RecordBatch, rows: pa.RecordBatch) -> Iterator[RowMisfit]:
        """Yield the fields of these records that another type would hold, except declared ones."""
        indexes = np.flatnonzero(rows[ERROR].is_valid())
        if not len(indexes):
            return
        for part, decoder in self._decoders.items():
            declared = frozenset(self.layout.fields_of(part).declared)
            _, reasons = decoder.decode(raw.take(indexes))
            for index, reason in sorted(reasons.items()):
                if isinstance(reason, Misfit) and not covers(declared, reason.place):
                    yield RowMisfit(int(indexes[index]), part, reason)

    def sorted_out(self, rows: pa.RecordBatch) -> tuple[pa.RecordBatch, pa.RecordBatch]:
        """Set an error in each row that the table can't hold.

        Return all rows, and separately the good rows in the table's types.
        """
        null_texts = self._store.NULL_PARTITIONS
        reasons = unfit_for_partitions(rows, self.layout.partition_by, null_texts=null_texts)
        rows = with_errors(rows, reasons)
        try:
            return rows, self._for_table(rows)
        except REFUSALS:
            for name in rows.schema.names:
                reasons = {
                    row: f"the column {name} can't hold the value: {problem}"
                    for row, problem in refusals_of(rows[name]).items()
                }
                rows = with_errors(rows, reasons)
            return rows, self._for_table(rows)

    def _for_table(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Return the rows without an error, in the types of the table. Raises one of REFUSALS."""
        if rows[ERROR].null_count < len(rows):
            rows = rows.filter(rows[ERROR].is_null())
        hidden = (ERROR, RAW_KEY) if self.layout.keeps_bytes else (ERROR, RAW_KEY, RAW_VALUE)
        names = [
            each.name for each in rows.schema if each.type != UNKNOWN and each.name not in hidden
        ]
        return pa.record_batch(
            [rows[name] if name == PARTITION else column_of(rows[name]) for name in names], names
        )
