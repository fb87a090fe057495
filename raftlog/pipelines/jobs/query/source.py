"""Decodes the records of the source, and notices when they need other types."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Set
from contextlib import suppress
from functools import cache, cached_property, partial
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.schemas.codec import Part
from raftlog.clients.records.schemas.conversion import subject_of
from raftlog.clients.records.schemas.declared_types import Place, text_of_place
from raftlog.clients.records.schemas.registry_access import HiddenRegistry
from raftlog.pipelines.jobs.fields.watch import places_of
from raftlog.pipelines.jobs.runtime.consent import Incident, event_of
from raftlog.pipelines.jobs.runtime.work import PossibleLoss
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.columns import ERROR, KEY, OFFSET, PARTITION, RAW_VALUE
from raftlog.pipelines.tables.decoding import Decoder, null_word_warner
from raftlog.pipelines.tables.formats.misfits import declaration_of
from raftlog.pipelines.tables.formats.places import Places, covers, simple_types, type_at, values_at
from raftlog.pipelines.tables.formats.rule import AMONG_NUMBERS
from raftlog.pipelines.tables.formats.shapes import NO_SKIPS
from raftlog.pipelines.tables.formats.summary import NOTHING, Summary
from raftlog.pipelines.tables.formats.types import JSON, MIXED, UNKNOWN, VALUE, Type, unmixed
from raftlog.pipelines.tables.origin import Origin, binary_format
from raftlog.pipelines.tables.query_uses import name_in_query
from raftlog.pipelines.tables.scan import Topic
from raftlog.pipelines.tables.table import TopicTable
from raftlog.pipelines.tables.text_numbers import TextNumber, is_traced, news_in, traits_of

from .options import Options
from .output import Reasons
from .query import Query
from .source_types import SourceTypes, captured_columns, dropped_columns
from .step_header import dropped_by_query
from .uses import Uses
from .widening import Widening

if TYPE_CHECKING:
    from raftlog.clients.records.schemas.registry import SchemaRegistry


class Widened(Exception):
    """Records need other types, so the query starts again with these."""

    def __init__(self, types: SourceTypes) -> None:
        self.types = types.text


class Source:
    """Decodes the records of a topic into the columns that a query uses, and binds the query.

    `named` is that of the `Output`. All methods raise ClientError.
    """

    def __init__(
        self,
        client: TableClient,
        topic: Topic,
        query: Query,
        options: Options,
        warn: Callable[[str], None],
        types: str,
        named: Set[str] = frozenset(),
    ) -> None:
        self._client = client
        self._topic = topic
        self._query = query
        self._options = options
        self._warn = warn
        self._warn_of_null_word = null_word_warner(topic.name, warn)
        self._null_words: list[str] = []  # Other types may still keep them.
        self.types = SourceTypes.of(types)
        self._find_registry = cache(partial(client.registry, options.registry))
        self._declared = query.wanted.resolve(self._find_registry).of_values()
        self._origin = cache(self._origin_of)
        self._schema_count = 0
        self.is_text = self.types.forms["value"].is_whole
        # A bad key does not matter to a query that never looks at keys.
        self._uses_keys = query.may_use(KEY)

        self._skips = NO_SKIPS
        self._open_table()
        self.schema = pa.schema(
            each
            for each in self._table.schema
            if query.may_use(each.name) or each.name in (PARTITION, OFFSET)
        )
        self._numbers = self._text_numbers()
        query.bind(self.schema, self._numbers)
        fields = self.types.fields
        self._uses = Uses(query, self.schema, named)
        self._skips = self._uses.skips(fields)
        self._open_table()
        self.chunk_limits = self._table.rows_max, self._table.part_bytes

        self._named = [
            name
            for name in fields.names
            if query.may_need_values(name)
            if (name,) not in (self.types.gone or ()) and self._uses.names(fields, (name,))
            if not (self.is_text or (name,) in self._declared.places)
        ]
        self._named_columns = [
            place
            for place in captured_columns(fields).difference(self.types.gone or ())
            if self._uses.names(fields, place)
        ]
        self.guessed = frozenset(
            (name, unmixed(kind))
            for place, kind in simple_types(fields)
            if self._is_guessed(place, kind)
            for name in query.names_in_result(place)
        )

    def _is_guessed(self, place: Place, kind: Type) -> bool:
        """True if only its values tell the type of a field, also to the readers of the target."""
        if covers(self._declared.places, place):
            return False
        has_type = self.types.forms["value"].has_schemas or place in self.types.typed
        is_open = kind == JSON and self._uses.copies(place)
        return not has_type or is_open or place in self.types.undecided

    @cached_property
    def needed_places(self) -> Places:
        """The fields of plain JSON that the query names, unless their loss is accepted."""
        if self.is_text or self.types.forms["value"].has_schemas:
            return frozenset()
        fields = self.types.fields
        accepted = self.types.gone or frozenset()
        return frozenset(
            place
            for place in self._query.needed_among(places_of(fields))
            if not covers(accepted, place) and self._uses.names(fields, place)
        )

    def _text_numbers(self) -> dict[Place, TextNumber]:
        """Return the fields of text or JSON that the query converts."""
        found = {}
        for place, summary in (self.types.summaries or {}).items():
            kind = type_at(self.types.fields, place)
            if kind in (pa.string(), MIXED, JSON):
                found[place] = TextNumber.at(
                    self._topic.name, place, summary, self._advice, is_json=kind == JSON
                )
        return found

    @cached_property
    def _watched(self) -> list[Place]:
        """The fields of text or JSON in which a value may change how the query computes."""
        may_compare = self._query.wanted.uses.may_compare
        is_plain = not self.types.forms["value"].has_schemas
        return [
            place
            for place, kind in simple_types(self.types.fields)
            if place not in self.types.undecided and not covers(self._declared.places, place)
            if place in self._numbers
            or (is_plain and kind in (pa.string(), MIXED) and may_compare(name_in_query(place)))
        ]

    def _check_texts(self, rows: pa.RecordBatch) -> None:
        """Raise Widened if the query must compute otherwise with the numbers in these texts."""
        stored = self.types.summaries
        # A field without a summary has had only words.
        default = NOTHING if stored is None else Summary.of_type(pa.string())
        changed = {}
        for place in self._watched if len(rows) else ():
            known = (stored or {}).get(place, default)
            cells = values_at(rows[self.types.fields.get_field_index(place[0])], place[1:])
            seen = news_in(cells, known)
            number = self._numbers.get(place)
            if number is not None and number.is_computed and not number.has_words:
                seen = replace(seen, forms=seen.forms & AMONG_NUMBERS)  # A word fails its record.
            is_new = number is None or traits_of(known | seen) != traits_of(known)
            if is_new and is_traced(place, cells.type, known | seen, self._query.wanted.uses):
                changed[place] = known | seen
        if stored is None:
            self._ask_for_numbers([at for at in changed if changed[at].forms <= AMONG_NUMBERS])
        if changed or (stored is None and self._watched and len(rows)):
            raise Widened(self.types._replace(summaries={**(stored or {}), **changed}))

    def _ask_for_numbers(self, places: list[Place]) -> None:
        """A query that has compared these numbers as text needs consent to change its results."""
        if not places or not self._options.target:
            return
        names = ", ".join(sorted(map(text_of_place, places)))
        as_text = self._advice(declaration_of(min(places), pa.string()))
        stop = PossibleLoss(
            f"the query has compared the numbers in {names} as text. To compare them as "
            f"numbers in further records, start it again{self._options.after_edit}. "
            f"For text, give {as_text}"
        )
        event = event_of(str(self._topic.id), self._query.fingerprint, "numbers", names)
        self._options.require(Incident(event, question="change"), stop)

    def _open_table(self) -> None:
        self._keys = self._decoder("key", self.types)
        self._values = self._decoder("value", self.types)
        self._table = TopicTable(
            self._client.session(), self._topic, keys=self._keys, values=self._values
        )

    def _origin_of(self, part: Part) -> Origin:
        origin = Origin(part, subject_of(self._topic.name, part), None)
        if not self.types.forms[part].has_schemas:
            return origin
        registry = self._find_registry()
        if registry is None:
            raise ClientError(
                f"the records of {self._topic.name} have schemas; "
                "name their registry with --registry"
            )
        versions = tuple(registry.versions(self._topic.name, part))
        return origin._replace(codec=registry.codec, versions=versions)

    def _advice(self, declaration: str) -> str:
        return self._options.with_new(self._query.wanted.option(declaration))

    def _decoder(self, part: Part, types: SourceTypes) -> Decoder:
        form = types.forms[part]
        origin = self._origin(part)
        if part == "key":
            kind = pa.struct({VALUE: types.key})
            return Decoder(origin, kind, is_whole=form.is_whole, is_for_sql=True)
        return Decoder(
            origin._replace(declared=binary_format(self._declared.schema)),
            types.fields,
            is_whole=form.is_whole,
            declared=self._declared.places,
            option=self._advice,
            is_for_sql=True,
            skips=self._skips,
            on_null_word=self._null_words.append,
        )

    def decode(self, raw: pa.RecordBatch) -> tuple[pa.Table, np.ndarray, Reasons]:
        """Return the rows of the records that fit, their timestamps, and why the others do not.

        Raises Widened, and PossibleLoss if the source has lost a field that the query names.
        """
        if not self._uses_keys:
            index = raw.schema.get_field_index("key")
            raw = raw.set_column(index, "key", pa.nulls(len(raw), pa.binary()))
        rows = self._table.decoded(raw)
        self._check_gone(dropped_columns(self._client, self._topic.name, raw, self._named_columns))
        dropped = dropped_by_query(self._client, self._topic.name, raw, self._named)
        self._check_gone((name,) for name in dropped)
        if len(surprising := self._surprising(raw, rows)):
            self._learn(surprising)
        self._check_texts(rows)
        if self.types.gone is None and len(raw):
            raise Widened(self.types._replace(gone=frozenset()))  # Any further loss is new.
        for reason in self._null_words:
            self._warn_of_null_word(reason)
        self._null_words.clear()

        times_ms = raw["timestamp_ms"].to_numpy()
        reasons: Reasons = {}
        if rows[ERROR].null_count < len(rows):
            fits = rows[ERROR].is_null().to_numpy(zero_copy_only=False)
            for row in rows.select([PARTITION, OFFSET, ERROR]).filter(~fits).to_pylist():
                reasons[row[PARTITION], row[OFFSET]] = row[ERROR]
            rows = rows.filter(fits)
            times_ms = times_ms[fits]
        return pa.Table.from_batches([rows.select(self.schema.names)]), times_ms, reasons

    def _surprising(self, raw: pa.RecordBatch, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Return the records that may need other types."""
        known_count = self._schema_count
        self._schema_count = self._keys.schema_count + self._values.schema_count
        index_of = self.types.fields.get_field_index
        undecided = (values_at(rows[index_of(at[0])], at[1:]) for at in self.types.undecided)
        has_first_value = any(each.null_count < len(each) for each in undecided)
        if has_first_value or self._schema_count != known_count:
            return raw
        return raw.filter(pc.or_(rows[ERROR].is_valid(), rows[RAW_VALUE].is_valid()))

    def _learn(self, raw: pa.RecordBatch) -> None:
        """Raise Widened if other types hold more of these records."""
        has_key_schemas = self.types.forms["key"].has_schemas
        keys, values = self._client.surveys(
            self._topic, self._readable_registry, is_named=has_key_schemas
        )
        values.declare(self._declared)
        values.is_structured = True
        widening = Widening(self.types, self._uses, self._declared, self._options)
        if not self.is_text:
            values.add(raw)
            widening.add_survey(values, self._skips)
            self._check_gone(values.removed())
        if self._uses_keys and not any(
            at[0] == KEY for at in self._query.wanted.declaration.columns
        ):
            keys.add(raw)
            widening.add_keys(keys, is_named=self._query.has_word(KEY))
        # A new version also gives names and defaults to the records that are in memory.
        if not set(values.versions) <= set(self._origin("value").versions):
            raise Widened(widening.types)

        # A record reports only its first misfit, so each round may find more.
        tried = None
        while not self.is_text and widening.types != tried:
            tried = widening.types
            _, reasons = self._decoder("value", tried).decode(raw)
            widening.add_schemas(reasons.values())
        if widening.types != self.types:
            raise Widened(widening.types)

    def _readable_registry(self) -> SchemaRegistry | None:
        """A stray record that seems to have a schema must not stop a query of plain JSON."""
        with suppress(HiddenRegistry):
            return self._find_registry()
        return None

    def _check_gone(self, places: Iterable[Place]) -> None:
        """Stop if the query names one of these fields, which new records lack."""
        types = self.types
        accepted = types.gone or frozenset()
        known = (at for at in set(places) - accepted if type_at(types.fields, at) != UNKNOWN)
        gone = sorted(place for place in known if self._uses.names(types.fields, place))
        if not gone:
            return
        names = ", ".join(map(text_of_place, gone))
        problem = f"the query uses {names}, which the new records of {self._topic.name} lack"
        # A query of an earlier release may have been written after the loss.
        if types.gone is not None and self._options.target:
            alone = "The last command" if self._options.decisions.job else "That option"
            stop = PossibleLoss(
                f"{problem}. If it has another name now, write coalesce(NEW, OLD) in the query"
                f"{self._options.after_edit}. {alone} alone continues with nulls"
            )
            event = event_of(str(self._topic.id), self._query.fingerprint, names)
            self._options.require(Incident(event, question="change"), stop)
        self._warn(f"{problem}; it is null in them")
        raise Widened(types._replace(gone=accepted.union(gone)))
