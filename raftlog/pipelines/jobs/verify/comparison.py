"""Compares one table with its source, round by round."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec

from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.clients.records.captured.values import ValueType
from raftlog.pipelines.jobs.capture.state import Shape
from raftlog.pipelines.jobs.sink.destinations import Tables
from raftlog.pipelines.jobs.sink.stores.store import Store
from raftlog.pipelines.tables.client import TableClient

from .cells import normalized
from .copies import Copy
from .database_table import Batch, DatabaseTable
from .results import TableResult, Verdict
from .sources import Source, SourceTable
from .suspects import CELL_DIGEST_BYTES, COPY, SOURCE, Row, Suspects

RECHECKS_MAX: Final = 3
# More suspects are not held in memory and looked up. Both sides are then read whole again.
KEYS_MAX: Final = 20_000
DIGEST_BYTES: Final = 12


class _Plan(NamedTuple):
    """What a round compares. Suspects of a round with another plan are void."""

    shape: Shape
    key: list[str]
    columns: dict[str, str]  # The copy's name for each compared column. The key comes first.
    missing_columns: list[str]


class Comparison:
    """`result` is the outcome of the rounds so far. It is final once `is_done`."""

    def __init__(
        self,
        client: TableClient,
        topic: str,
        *,
        stores: Tables,
        source: Source,
        suspects: Suspects,
    ) -> None:
        known = source.tables[topic]
        self.topic = topic
        self.source = source
        self.is_done = False
        self._blank = self.result = TableResult(
            topic=topic, source=f"{known.schema}.{known.table}", result="failed"
        )
        self._client = client
        self._stores = stores
        self._suspects = suspects
        self._plan: _Plan | None = None
        self._recheck_count = 0
        self._row_counts = {COPY: 0, SOURCE: 0}
        self._obstacle: TableResult | None = None  # Why the last round has compared no rows.

    def run_round(self, on_rows: Callable[[int], None]) -> None:
        """Compare the table, or its suspects. Raises Unreachable."""
        try:
            obstacle = self._compare(on_rows)
        except Unreachable:
            raise
        except ClientError as error:
            obstacle = replace(self._blank, reason=str(error))
        if obstacle is not None:
            # A migration or a commit of the sink may be the cause, so it must be found twice.
            self.is_done = obstacle == self._obstacle or obstacle.result == "skipped"
            self.result = obstacle
            self._plan = None
        self._obstacle = obstacle

    def copy_offsets(self) -> dict[int, int] | None:
        """Load the copy, and return its offsets, or None if it does not exist."""
        state = self._loaded_store().state
        return None if state is None else dict(state.offsets)

    def _loaded_store(self) -> Store:
        # A store that is kept would hold the list of its files, for each of many tables.
        store = self._stores.store_of(self.topic)
        store.find_moves = lambda: self._client.moves_of(self.topic)
        store.load(str(self._client.find(self.topic).id))
        return store

    def _compare(self, on_rows: Callable[[int], None]) -> TableResult | None:
        """Return why no rows can be compared, or else set the result."""
        described = self.source.describe(self.topic)
        if described is None:
            is_expected = not self.source.tables[self.topic].is_followed
            verdict: Verdict = "skipped" if is_expected else "differs"
            return replace(self._blank, result=verdict, reason="the source has no such table now")
        store = self._loaded_store()
        self._blank = replace(self._blank, copy=store.place)
        if store.state is None:
            reason = "the copy has no such table"
            return replace(self._blank, result="differs", reason=reason, is_missing=True)

        copy = Copy(store, self.topic, has_key=bool(described.table.root.key))
        plan = _plan_of(described, copy.columns())
        is_first = plan != self._plan
        self._plan = plan
        self._recheck_count = 0 if is_first else self._recheck_count + 1
        if is_first:
            self._suspects.forget(self.topic)
        self._read_both_sides(described, copy, plan, on_rows)
        self._conclude(described, plan)
        return None

    def _read_both_sides(
        self, described: SourceTable, copy: Copy, plan: _Plan, on_rows: Callable[[int], None]
    ) -> None:
        is_first = self._recheck_count == 0
        wanted = None
        if plan.key and not is_first:
            undecided = self._suspects.undecided_keys(self.topic, count_max=KEYS_MAX)
            wanted = set(undecided) if len(undecided) < KEYS_MAX else None
        keys = None if wanted is None else [msgspec.json.decode(key) for key in wanted]
        types = [described.types[name] for name in plan.columns]
        digests = Digests(types, len(plan.key), wanted, has_cells=not is_first)

        def rows(side: int, batches: Iterable[Batch]) -> Iterator[Row]:
            for batch in batches:
                yield from digests.rows_of(batch)
                on_rows(len(batch.versions))
                if is_first:
                    count = len(batch.versions) if batch.weights is None else sum(batch.weights)
                    self._row_counts[side] += count

        if is_first:
            self._row_counts = {COPY: 0, SOURCE: 0}
        table = DatabaseTable(
            self.source.connection,
            described.table.root.quoted,
            list(plan.columns),
            len(plan.key),
            described.table.operator_schemas,
        )
        corrections = self._suspects.add_round(
            self.topic,
            copy=rows(COPY, copy.batches(list(plan.columns.values()), len(plan.key), keys)),
            source=rows(SOURCE, table.batches(keys)),
            is_first=is_first,
        )
        # The first round can meet an updated row twice, or miss it. Only a key finds it again.
        if plan.key:
            for side, count in corrections.items():
                self._row_counts[side] += count

    def _conclude(self, described: SourceTable, plan: _Plan) -> None:
        rows = self._suspects.summary(self.topic, key=plan.key, columns=list(plan.columns))
        is_rechecked = self._recheck_count > 0
        verdict: Verdict = "equal"
        if rows.missing or rows.extra or rows.changed or (plan.missing_columns and is_rechecked):
            verdict = "differs"
        elif rows.undecided or plan.missing_columns:
            verdict = "undecided"
        is_decided = not rows.undecided and verdict != "undecided"
        self.is_done = is_decided or self._recheck_count >= RECHECKS_MAX
        self.result = replace(
            self._blank,
            result=verdict,
            reason=f"its capture says: {described.difference}" if described.difference else None,
            source_rows=self._row_counts[SOURCE],
            copy_rows=self._row_counts[COPY],
            missing_columns=plan.missing_columns,
            excluded_columns=described.excluded,
            rows=rows,
        )


def _plan_of(described: SourceTable, copy_names: dict[str, str]) -> _Plan:
    """Pair the columns. Without a whole key on both sides, whole rows are compared."""
    found = {
        name: copy_names[field] for name, field in described.fields.items() if field in copy_names
    }
    missing = [name for name in described.required if name not in found]
    key = list(described.table.root.key)
    if not found.keys() >= set(key):
        key = []
    return _Plan(described.table.shape, key, {name: found[name] for name in key} | found, missing)


class Digests(NamedTuple):
    """Turns the rows of either side into digests."""

    types: Sequence[ValueType]
    key_count: int
    wanted: set[str] | None  # The keys of the rows that are needed.
    has_cells: bool

    def rows_of(self, batch: Batch) -> Iterator[Row]:
        encode = msgspec.json.encode
        if self.wanted is not None:
            batch = self._only_wanted(batch, self.wanted)
        weights = batch.weights or [1] * len(batch.versions)
        rows = zip(*self._texts(batch.columns), batch.versions, weights, strict=True)
        for *cells, version, weight in rows:
            digest = blake2b(encode(cells), digest_size=DIGEST_BYTES).digest()
            key = encode(cells[: self.key_count]).decode() if self.key_count else digest.hex()
            cell_digests = b"".join(map(_cell_digest, cells)) if self.has_cells else b""
            yield Row(key, digest, int(version or 0), cell_digests, weight)

    def _only_wanted(self, batch: Batch, wanted: set[str]) -> Batch:
        keys = zip(*self._texts(batch.columns[: self.key_count]), strict=True)
        places = [
            place for place, key in enumerate(keys) if msgspec.json.encode(key).decode() in wanted
        ]
        columns = [[column[place] for place in places] for column in batch.columns]
        return Batch(columns, [batch.versions[place] for place in places])

    def _texts(self, columns: Sequence[Sequence[object]]) -> list[list[str | None]]:
        return [
            normalized(values, of.kind, of.delimiter)
            for values, of in zip(columns, self.types, strict=False)
        ]


def _cell_digest(cell: str | None) -> bytes:
    return zlib.crc32(msgspec.json.encode(cell)).to_bytes(CELL_DIGEST_BYTES)
