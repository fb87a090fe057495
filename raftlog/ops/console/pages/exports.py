"""Downloads of the records that a list selects, as JSON lines or CSV.

A browser gives no reason for a download that breaks off. So the console keeps the reason, and the
page on which the export has begun asks for it.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Final, NamedTuple

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.offsets import bounds_of
from raftlog.clients.admin.queries.partitions import Choice, choose_partitions
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import (
    ClientError,
    InvalidArgument,
    LeaderUnavailable,
    Unreachable,
)
from raftlog.clients.connection.session import RETRY_PAUSE_S
from raftlog.clients.records.reading_notes import transaction_note
from raftlog.clients.records.record_reader.ranges import Bounds, Wanted, find_range
from raftlog.clients.records.record_reader.reader import SILENCE_S_MAX
from raftlog.clients.records.text.csv_output import CSV_HEADER, csv_record
from raftlog.clients.records.text.output_formats import json_line
from raftlog.clients.records.text.record_types import Consumed

from ..csv_files import marked_stream
from ..decoding import decoder_of
from ..fields import csv_fields, csv_header
from ..page import cluster_of, render, render_aside
from ..reading import Found, PageReader
from .records import (
    OLDEST,
    RECORDS_PER_PAGE,
    SEARCH_S,
    Query,
    bounds_for,
    parse_query,
    reader_of,
    whole_number,
)

# The intended size of one chunk of an export.
EXPORTED_BYTES: Final = 4_000_000
# A batch that two chunks share is unpacked twice, and librdkafka puts up to 10,000 records in one.
EXPORTED_MAX: Final = 20_000
FORMS: Final = {"csv": "text/csv; charset=utf-8", "jsonl": "application/x-ndjson"}
FAILURE_SHOWN_S: Final = 600.0
FAILURES_KEPT_MAX: Final = 20  # Per user.


class Failure(NamedTuple):
    """Why an export has broken off. `time_s` is monotonic."""

    reason: str
    time_s: float


def failures_of(request: Request) -> dict[str, Failure]:
    """Return the failures of this user's latest exports, by topic."""
    failures: dict[str, Failure] = cluster_of(request).kept("failed exports", dict)
    while len(failures) > FAILURES_KEPT_MAX:
        del failures[next(iter(failures))]
    return failures


async def failure(request: Request) -> Response:
    """Render the reason if the last export of a topic has failed recently."""
    topic = request.path_params["topic"]
    found = failures_of(request).get(topic)
    is_recent = found is not None and time.monotonic() - found.time_s < FAILURE_SHOWN_S
    return render(
        request,
        "layout/export_failure.html",
        topic={"topic": topic},
        export_failure=found if is_recent else None,
    )


async def export(request: Request) -> Response:
    """Whole records as a file."""
    query = parse_query(request)
    form = request.path_params["form"]
    if form not in FORMS:
        raise HTTPException(404)
    if form == "csv":
        return await download(request, query, form, CSV_HEADER, csv_record)
    return await download(request, query, form, b"", json_line)


async def export_columns(request: Request) -> Response:
    """The chosen fields as a CSV file."""
    query = parse_query(request)
    if not query.columns:
        raise InvalidArgument("choose the columns to export")
    return await download(
        request,
        query,
        "csv",
        csv_header(query.columns),
        lambda record: csv_fields(record, query.columns),
    )


async def download(
    request: Request, query: Query, form: str, header: bytes, line_of: Callable[[Consumed], bytes]
) -> Response:
    """Return the committed records of a query as a file, which is written while they are read.

    The file is the same from each page of a list. It begins with the oldest record, so that an
    import repeats the history.
    """
    query = query._replace(is_committed=True, before=None, after=None)
    wanted = request.query_params.get("count", "")
    count = whole_number(wanted, "count") if wanted else None
    hidden = await cluster_of(request).ask(hidden_from, query)
    # A file can't show a note, so the user must have seen it on a page.
    if hidden and "anyway" not in request.query_params:
        return await render_aside(
            request,
            "pages/confirm_export.html",
            status=409,
            topic={"topic": query.topic},
            note=transaction_note(hidden),
        )
    _, bounds = await cluster_of(request).ask(bounds_for, query)

    async def chunks() -> AsyncIterator[bytes]:
        chosen = bounds
        if count is not None and query.is_newest_first:
            # Read backwards first, to find the offsets at which the newest records begin.
            async for found in pages_of(request, query, bounds, count):
                chosen = {key: (found.rest[key][1], end) for key, (_, end) in bounds.items()}
                yield b""  # This lets the response begin, and notice a browser that has left.
        async for found in pages_of(request, query._replace(start=OLDEST), chosen, count):
            yield await cluster_of(request).run(lines_of, found.records, line_of)

    async def whole() -> AsyncIterator[bytes]:
        yield header + first
        try:
            async for chunk in later:
                yield chunk
        except ClientError as error:
            failures_of(request)[query.topic] = Failure(str(error), time.monotonic())
            request.app.state.warn(f"the export of {query.topic} has failed: {error}")
            raise

    failures_of(request).pop(query.topic, None)
    later = chunks()
    # Read the first chunk before responding. Once the download has begun, no error page can be
    # shown.
    first = await anext(later, b"")
    name = f"{query.topic}-incomplete" if hidden else query.topic
    headers = {"Content-Disposition": f'attachment; filename="{name}.{form}"'}
    content = marked_stream(whole()) if form == "csv" else whole()
    return StreamingResponse(content, media_type=FORMS[form], headers=headers)


def hidden_from(brokers: Brokers, query: Query) -> Mapping[TopicPartition, int]:
    """Wait briefly for open transactions, and return the offsets from which they hide records."""
    metadata = brokers.retry(lambda: brokers.metadata([query.topic]))
    partitions = choose_partitions(metadata, [Choice(query.topic, query.partitions)])
    return find_range(brokers, partitions, Wanted(start=None, is_committed=True)).hidden


async def pages_of(
    request: Request, query: Query, bounds: Bounds, count: int | None
) -> AsyncIterator[Found]:
    """Yield the first `count` whole records of a query, or all, in pages. Raises ClientError."""
    size = RECORDS_PER_PAGE
    while count is None or count > 0:
        reader = reader_of(
            query,
            bounds,
            count=size if count is None else min(size, count),
            decode=await decoder_of(request, query.topic),
            may_exceed=count is None,  # Otherwise, the next page reads half of them again.
        )
        found = await read_patiently(request, query, reader, bounds)
        if found.is_complete:
            query.refuse_mistake()
        yield found
        if found.is_complete:
            return
        bounds = found.rest
        count = None if count is None else count - len(found.records)
        if found.records:
            # A page is held in memory, so it has fewer records if they are large.
            fitting = EXPORTED_BYTES * len(found.records) // max(found.size_bytes, 1)
            size = min(max(fitting, RECORDS_PER_PAGE), EXPORTED_MAX)


async def read_patiently(
    request: Request, query: Query, reader: PageReader, bounds: Bounds
) -> Found:
    """Read a page of an export, also across a change of leader. Raises ClientError."""
    cluster = cluster_of(request)
    deadline_s = math.inf
    while True:
        try:
            found = await cluster.run(reader.read, seconds=SEARCH_S)
            if not query.is_newest_first:
                await cluster.ask(check_not_deleted, bounds)
        except Unreachable, LeaderUnavailable:
            # A frozen leader may have used up the whole time in the first attempt.
            deadline_s = min(deadline_s, time.monotonic() + SILENCE_S_MAX)
            if time.monotonic() > deadline_s:
                raise
            await asyncio.sleep(RETRY_PAUSE_S)
        else:
            return found


def check_not_deleted(brokers: Brokers, bounds: Bounds) -> None:
    """Raise ClientError if a page may lack records that were deleted during the export."""
    unread = [key for key, (start, end) in bounds.items() if start < end]
    for key, (first, _) in bounds_of(brokers, unread, is_committed=False).items():
        start, _ = bounds[key]
        if first > start:
            raise ClientError(
                f"{key}: the records before offset {first} were deleted during the export; "
                "export again, or begin at a later time"
            )


def lines_of(
    _session: object, found: list[Consumed], line_of: Callable[[Consumed], bytes]
) -> bytes:
    return b"".join(map(line_of, found))


ROUTES: Final = (
    Route("/topics/{topic}/export.{form}", export),
    Route("/topics/{topic}/columns.csv", export_columns),
    Route("/topics/{topic}/export-failure", failure),
)
