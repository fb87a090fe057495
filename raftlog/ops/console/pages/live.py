"""The rows that Live adds to the list of a topic's records. `static/records.js` polls for them.

A poll reads the newest records first, because it could never catch up with a fast topic otherwise.
It reports every record that it passes over, so the list is complete or shows a gap.
It also looks again at the rows that were held back, once their transaction has ended.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.base.codes import Code
from raftlog.base.text.display import offsets_text
from raftlog.clients.connection.errors import InvalidArgument, NotFound
from raftlog.clients.records.batch_fetcher.single_fetch import Skipped
from raftlog.clients.records.record_reader.ranges import Bounds

from ..damage import notes_on
from ..decoding import decoder_of
from ..page import cluster_of, linked, render_aside
from ..reading import encode_offsets
from ..rows import Rows
from ..uncommitted import find_uncommitted
from .records import bounds_for, ends_of, parse_query, read, table_of, topic_id_of

RECORDS_PER_POLL: Final = 200
POLL_S: Final = 1.0
HELD_PER_POLL_MAX: Final = 100  # Each may need a fetch. `static/records.js` has the same number.
PLACE: Final = re.compile(r"([0-9]{1,9})\.([0-9]{1,18})")


async def newer(request: Request) -> Response:
    """Render the rows from the offsets in `after` on. Raises ClientError."""
    query = parse_query(request)
    held = parse_held(request.query_params.get("held", ""))
    cluster = cluster_of(request)
    _, bounds = await cluster.ask(bounds_for, query)
    shown_id = request.query_params.get("topic_id")
    if shown_id and shown_id != await cluster.ask(topic_id_of, query.topic):
        raise NotFound(
            Code.UNKNOWN_TOPIC_ID,
            f"topic {query.topic} was deleted and created again: reload the page",
        )

    rows = Rows(await decoder_of(request, query.topic), query.columns)
    skipped: list[Skipped] = []
    found = await read(
        request,
        # Any value of `before` makes the query read the newest records first.
        query._replace(before={}),
        bounds,
        count=RECORDS_PER_POLL,
        seconds=POLL_S,
        rows=rows,
        on_skipped=skipped.append,
    )
    table = await cluster.run(lambda _session: table_of(request, query, found.records, rows))
    uncommitted = await cluster.ask(find_uncommitted, bounds.keys(), found.records, held)
    return await render_aside(
        request,
        "pages/record_rows.html",
        topic={"topic": query.topic},
        query=query,
        records=found.records,
        uncommitted=uncommitted,
        held=held,
        held_from=encode_offsets(uncommitted.held_from),
        odd={},
        ends=ends_of(bounds),
        unread=sum(max(0, end - start) for start, end in found.rest.values()),
        unread_link=linked(
            request, topic_id=None, held=None, after=None, before=ends_of(found.rest)
        ),
        notes=[*query.notes, *notes_on(skipped), *notes_on_removed(query.after or {}, bounds)],
        **table,
    )


def parse_held(text: str) -> list[tuple[int, int]]:
    """Parse partitions and offsets, such as `0.4-0.5-3.17`. Raises InvalidArgument."""
    places = []
    for part in text.split("-")[:HELD_PER_POLL_MAX] if text else ():
        if (found := PLACE.fullmatch(part)) is None:
            raise InvalidArgument("an offset is a whole number")
        places.append((int(found[1]), int(found[2])))
    return places


def notes_on_removed(after: Mapping[int, int], bounds: Bounds) -> list[str]:
    """Return one line for each partition whose log does not contain the position of Live."""
    notes = []
    for key, (start, end) in sorted(bounds.items()):
        position = after.get(key.partition, start)
        if position < start:
            notes.append(
                f"Offsets {offsets_text(position, start)} of partition {key.partition} "
                "were deleted before Live could read them."
            )
        elif position > end:
            notes.append(
                f"The end of partition {key.partition} went back from offset {position} to {end}. "
                "Reload the page to see the records that it has."
            )
    return notes


ROUTES: Final = (Route("/topics/{topic}/newer", newer),)
