"""The list of a topic's records.

A page has the newest or oldest records, or those from a time or an offset on. It can have an end
time and filters. The URL has all choices, so it can be shared:
`/topics/orders?from=-10m&where=customer.id=7`.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC
from typing import Any, Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.base.ids import TopicPartition, format_uuid
from raftlog.base.text.times import TIMESTAMP_MS_MAX
from raftlog.clients.admin.queries.offsets import OffsetChoice, bounds_of, choose_offsets, require
from raftlog.clients.admin.queries.partitions import Choice, choose_partitions, parse_numbers
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.batch_fetcher.single_fetch import Skipped
from raftlog.clients.records.reading_notes import start_notes
from raftlog.clients.records.record_reader.field_checks import FieldChecks
from raftlog.clients.records.record_reader.filters import compile_filter
from raftlog.clients.records.record_reader.ranges import Bounds
from raftlog.clients.records.record_reader.reader import Events
from raftlog.clients.records.text.record_types import Consumed
from raftlog.pipelines.job_state.results import has_versions

from ..damage import notes_on
from ..decoding import decoder_of, marks_of
from ..fields import (
    FIELDS_MAX,
    SHOWN_AT_FIRST,
    change_columns,
    change_in,
    numeric,
    offered,
)
from ..odd import odd_records
from ..page import cluster_of, if_possible, linked, render_aside
from ..reading import Found, PageReader, decode_offsets, encode_offsets
from ..rows import Rows
from ..typed_times import parse_typed_time
from ..uncommitted import find_uncommitted

RECORDS_PER_PAGE: Final = 50
# After this time, the page shows what was found. `static/records.js` then asks it to continue.
SEARCH_S: Final = 3.0
SEARCHES_KEPT_MAX: Final = 4  # The unfinished ones, per user.
KIND_S: Final = 30.0
NEWEST: Final = "newest"
OLDEST: Final = "oldest"
# The longest search text, condition or list of partitions that the form accepts.
FIELD_CHARS_MAX: Final = 1000
# How errors name the arguments of `compile_filter`.
LABELS: Final = {"grep": "Text:", "where": "Field:"}
WHOLE_NUMBER: Final = re.compile(r"[0-9]{1,30}|[0-9]{1,3}(,[0-9]{3}){1,9}")


class Query(NamedTuple):
    """The records that the URL of a page selects.

    `before` and `after` have, by partition, the offsets at which the adjacent page ends. They are a
    position within the records that the other fields select.
    """

    topic: str
    start: str = NEWEST  # Or OLDEST: the end of the selected records at which the list begins.
    times_ms: range | None = None  # None: any time.
    offset: int | None = None
    partitions: tuple[int, ...] | None = None
    before: Mapping[int, int] | None = None
    after: Mapping[int, int] | None = None
    is_wanted: Callable[[Consumed], bool] | None = None  # None: all of them.
    notes: Sequence[str] = ()  # About records that the filter could not read.
    checks: FieldChecks | None = None  # Whether the conditions can match.
    columns: tuple[str, ...] = ()  # The fields that the user has chosen.
    is_committed: bool = False  # True leaves out the records of aborted and open transactions.

    @property
    def is_newest_first(self) -> bool:
        return self.before is not None or (self.after is None and self.start == NEWEST)

    @property
    def is_read_backwards(self) -> bool:
        """True if the page is read against the order of its list, as the way back is."""
        return self.is_newest_first != (self.start == NEWEST)

    @property
    def has_end(self) -> bool:
        return self.times_ms is not None and self.times_ms.stop < TIMESTAMP_MS_MAX

    @property
    def is_search(self) -> bool:
        """True if many records may have to be read to find a few."""
        return self.has_end or self.is_wanted is not None

    def refuse_mistake(self) -> None:
        """Raise InvalidArgument if the records so far show that a condition can't match."""
        finding = self.checks and self.checks.finding()
        if finding and finding.is_mistake:
            raise InvalidArgument(f"{LABELS['where']} {finding.text}")


@dataclass
class Search:
    """The reading of one list. It is kept between requests while it is unfinished."""

    query: Query
    partition_count: int
    bounds: Bounds
    rows: Rows
    skipped: list[Skipped]
    reader: PageReader
    notes: list[str]  # About a list that begins later than it was asked to.
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


def parse_query(request: Request, topic: str = "") -> Query:
    """Parse the query parameters, by default for the topic in the path. Raises InvalidArgument."""
    given = {name: value.strip() for name, value in request.query_params.items() if value.strip()}
    key = request.query_params.get("key") or None  # Spaces are a part of a key.
    text = given.get("text")
    where = given.get("where")
    offset = whole_number(given["offset"], "Offset") if "offset" in given else None
    is_from_newest = offset is None and given.get("from", NEWEST).lower() == NEWEST
    try:
        before, after = (
            decode_offsets(given[name]) if name in given else None for name in ("before", "after")
        )
    except ValueError:
        raise InvalidArgument("an offset is a whole number") from None
    for name in ("text", "where", "partition"):
        if len(given.get(name, "")) > FIELD_CHARS_MAX:
            raise InvalidArgument(f"the field {name} has more than {FIELD_CHARS_MAX:,} characters")
    if re.search(r"\d{10}", given.get("partition", "")):
        raise InvalidArgument("a partition has at most 9 digits")
    columns = tuple(dict.fromkeys(filter(None, request.query_params.getlist("column"))))
    if len(columns) > FIELDS_MAX:
        raise InvalidArgument(f"at most {FIELDS_MAX} columns can be chosen")

    notes: list[str] = []
    partitions = parse_numbers(given["partition"]) if "partition" in given else None
    checks = FieldChecks(without_json="Search for a text instead")
    is_wanted = None
    if key or text or where:
        is_wanted = compile_filter(
            key=key,
            grep=None if text is None else pattern_of(text),
            where=[where] if where else None,
            spell=LABELS.__getitem__,
            note=notes.append,
            checks=checks,
            zone=UTC,
        )
    return Query(
        topic=topic or request.path_params["topic"],
        start=NEWEST if is_from_newest else OLDEST,
        times_ms=times_of(given),
        offset=offset,
        partitions=partitions,
        before=before,
        after=after,
        is_wanted=is_wanted,
        notes=notes,
        checks=checks,
        columns=columns,
    )


def whole_number(text: str, label: str) -> int:
    """Parse `1200` or `1,200`. Raises InvalidArgument."""
    if not WHOLE_NUMBER.fullmatch(text):
        raise InvalidArgument(f"{label}: {text[:100]!r} is not a whole number such as 1200")
    return int(text.replace(",", ""))


def times_of(given: Mapping[str, str]) -> range | None:
    """Return the timestamps between From and Until, or None for all. Raises InvalidArgument."""
    start = given.get("from", NEWEST)
    has_start = start.lower() not in (NEWEST, OLDEST)
    start_ms = parse_typed_time(start, "From:") if has_start else 0
    if "until" not in given:
        return range(start_ms, TIMESTAMP_MS_MAX) if has_start else None
    end_ms = parse_typed_time(given["until"], "Until:")
    if has_start and end_ms <= start_ms:
        raise InvalidArgument(f"Until ({given['until']}) must be later than From ({start})")
    return range(start_ms, end_ms)


def pattern_of(text: str) -> str:
    """Return a case-insensitive regular expression for a text as the pages show it.

    The pages show line breaks as spaces, and add spaces after the commas and colons of JSON.
    """
    first, *others = words = text.split()
    pattern = f"(?i){re.escape(first)}"
    for before, word in zip(words, others, strict=False):
        pattern += (r"\s*" if before.endswith(('":', ",")) else r"\s+") + re.escape(word)
    return pattern


def bounds_for(brokers: Brokers, query: Query) -> tuple[int, dict[TopicPartition, tuple[int, int]]]:
    """Return the topic's number of partitions, and the offset range to read in each.

    Raises ClientError.
    """
    metadata = brokers.retry(lambda: brokers.metadata([query.topic]))
    total = len(choose_partitions(metadata, [Choice(query.topic)]))
    partitions = choose_partitions(metadata, [Choice(query.topic, query.partitions)])
    found = bounds_of(brokers, partitions, is_committed=query.is_committed)
    # A time gives no end offset, because records with earlier timestamps can follow at any offset.
    at_time: Mapping[TopicPartition, int] = {}
    if query.times_ms is not None and query.times_ms.start:
        chosen = OffsetChoice(time_ms=query.times_ms.start)
        at_time = require(choose_offsets(brokers, partitions, chosen, committed={}))

    bounds = {}
    for key, (start, end) in found.items():
        start = max(start, at_time.get(key, 0), min(query.offset or 0, end))
        if query.before is not None:
            end = min(end, query.before.get(key.partition, end))
        elif query.after is not None:
            start = max(start, query.after.get(key.partition, start))
        bounds[key] = start, end
    return total, bounds


async def records(request: Request) -> Response:
    """Show a page of records. The parameter `search` names an unfinished one to continue."""
    cluster = cluster_of(request)
    kept: dict[str, Search] = cluster.kept("searches", dict)
    token = request.query_params.get("search") or secrets.token_hex(8)
    address = linked(request, live=None, search=token)
    search = kept.get(address) or await begin_search(request)
    async with search.lock:
        found = await cluster.run(search.reader.read, seconds=SEARCH_S)
        kept.pop(address, None)
        if found.is_unfinished:
            kept[address] = search
        if len(kept) > SEARCHES_KEPT_MAX:
            del kept[next(iter(kept))]
        return await show_records(request, search, found, token)


async def begin_search(request: Request) -> Search:
    query = parse_query(request)
    partition_count, bounds = await cluster_of(request).ask(bounds_for, query)
    rows = Rows(await decoder_of(request, query.topic), query.columns)
    skipped: list[Skipped] = []
    reader = reader_of(
        query,
        bounds,
        count=RECORDS_PER_PAGE,
        decode=rows.decode,
        shorten=rows.shorten,
        on_skipped=skipped.append,
    )
    notes = await cluster_of(request).ask(notes_on_offset, query, bounds)
    return Search(query, partition_count, bounds, rows, skipped, reader, notes)


def notes_on_offset(brokers: Brokers, query: Query, bounds: Bounds) -> list[str]:
    """Return a note if the typed offset was deleted. Raises ClientError."""
    if query.offset is None:
        return []
    logs = bounds_of(brokers, list(bounds), is_committed=False)
    # From and the position of a later page also move the start, without a deletion.
    starts = {key: first for key, (first, _) in logs.items() if bounds[key][0] <= first}
    return list(start_notes(query.offset, starts, follows=False))


async def show_records(request: Request, search: Search, found: Found, token: str) -> Response:
    cluster = cluster_of(request)
    query, bounds, rows = search.query, search.bounds, search.rows
    shown = [*found.records, *found.unplaced]
    # A later page has seen only a part of the records, and an `or` may still have matched.
    if (
        found.is_complete
        and not (shown or query.notes)
        and query.before is None
        and query.after is None
    ):
        query.refuse_mistake()
    # Live would pass over the records that a moving end, such as `-1m`, selects only later.
    is_endless = query.start == NEWEST and not query.has_end
    has_newest = query.before is None and (query.after is None or found.is_complete)

    table = await cluster.run(lambda _session: table_of(request, query, shown, rows))
    return await render_aside(
        request,
        "pages/records.html",
        topic={"topic": query.topic},
        topic_id=await cluster.ask(topic_id_of, query.topic),
        query=query,
        given=request.query_params,
        can_be_live=is_endless and has_newest,
        partitions=search.partition_count,
        found=found,
        records=found.records[::-1] if query.is_read_backwards else found.records,
        search_token=token if found.is_unfinished else None,
        finding=query.checks and query.checks.finding(),
        start_notes=search.notes,
        damage=notes_on(search.skipped),
        uncommitted=await cluster.ask(find_uncommitted, bounds.keys(), shown),
        **table,
        marks=await marks_of(
            request,
            query.topic,
            [rows.format(record) for record in shown if record.value is not None],
        ),
        has_versions=await is_versioned(request, query.topic, rows),
        # A delete differs from the other events, but nothing is wrong with it.
        odd={} if table["has_changes"] else odd_records(found.records),
        left=sum(max(0, end - start) for start, end in found.rest.values()),
        older=older_than(request, query, bounds, found),
        newer=newer_than(request, query, bounds, found),
        ends=ends_of(bounds),
    )


async def is_versioned(request: Request, topic: str, rows: Rows | None = None) -> bool:
    """True for the target of a window or a view. `rows` has seen some of its records."""

    def ask(brokers: Brokers) -> bool:
        _, bounds = bounds_for(brokers, Query(topic, is_committed=True))
        offsets = {key.partition: range(*each) for key, each in bounds.items()}
        return has_versions(brokers, topic, offsets, Events())

    return (rows is None or rows.has_window_header) and bool(
        await if_possible(cluster_of(request).known(("versions", topic), ask, fresh_s=KIND_S))
    )


def topic_id_of(brokers: Brokers, topic: str) -> str:
    """Return the id by which Live tells a topic from a later one with the same name."""
    (found,) = brokers.retry(lambda: brokers.metadata([topic])).topics
    return "" if found.topic_id is None else format_uuid(found.topic_id)


def table_of(
    request: Request, query: Query, shown: Sequence[Consumed], rows: Rows
) -> dict[str, Any]:
    """Return what the templates need for the columns.

    Unless the user has chosen, fields are shown if most values have them.
    """
    objects = [cells for record in shown if (cells := rows.cells(record)) is not None]
    fields = offered(objects)
    is_usual = 2 * len(objects) > sum(record.value is not None for record in shown)
    has_changes = is_usual and 2 * sum(bool(change_in(cells)) for cells in objects) > len(objects)
    if request.query_params.get("view") == "whole":
        columns = []
    elif query.columns:
        columns = list(query.columns)
    elif has_changes:
        columns = change_columns(objects)
    else:
        columns = fields[:SHOWN_AT_FIRST] if is_usual else []
    return {
        "columns": columns,
        "fields": list(dict.fromkeys(columns + fields)),
        "numeric": numeric(objects, columns),
        "cells_of": rows.cells,
        "has_changes": has_changes,
        "change_in": change_in,
    }


def reader_of(query: Query, bounds: Bounds, **options: Any) -> PageReader:
    """Return a reader for the records of a query, with more options of `PageReader`."""
    return PageReader(
        bounds,
        is_newest_first=query.is_newest_first,
        times_ms=query.times_ms,
        is_wanted=query.is_wanted,
        is_committed=query.is_committed,
        **options,
    )


async def read(
    request: Request,
    query: Query,
    bounds: Bounds,
    *,
    count: int,
    seconds: float,
    rows: Rows,
    on_skipped: Callable[[Skipped], object] | None = None,
) -> Found:
    """Read shortened records for `rows`, as `read_page` does. Raises ClientError."""
    reader = reader_of(
        query, bounds, count=count, decode=rows.decode, shorten=rows.shorten, on_skipped=on_skipped
    )
    return await cluster_of(request).run(reader.read, seconds=seconds, keeps_order=False)


def ends_of(bounds: Bounds) -> str:
    return encode_offsets({key: end for key, (_, end) in bounds.items()})


def older_than(request: Request, query: Query, bounds: Bounds, found: Found) -> str | None:
    """The address of the page with older records, None if there are none."""
    if query.is_newest_first:
        return None if found.is_complete else neighbour(request, before=ends_of(found.rest))
    starts = {key: start for key, (start, _) in bounds.items()}
    has_older = query.after is not None and any(starts.values())
    return neighbour(request, before=encode_offsets(starts)) if has_older else None


def newer_than(request: Request, query: Query, bounds: Bounds, found: Found) -> str | None:
    """The address of the page with newer records, None if this one has the newest."""
    if query.is_newest_first:
        return neighbour(request, after=ends_of(bounds)) if query.before is not None else None
    starts = {key: start for key, (start, _) in found.rest.items()}
    return None if found.is_complete else neighbour(request, after=encode_offsets(starts))


def neighbour(request: Request, **place: str) -> str:
    """Return the link to the same query with another position."""
    cleared = {"before": None, "after": None, "search": None}
    return linked(request, **(cleared | place))


ROUTES: Final = (Route("/topics/{topic}", records),)
