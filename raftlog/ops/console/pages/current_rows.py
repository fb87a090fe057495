"""The current rows of a topic whose records replace each other: a window, a view or a capture.

A query computes them, so the page shows what `raftlog sql` does, within the limits of the SQL page.
"""

from __future__ import annotations

import time
from typing import Final, NamedTuple
from urllib.parse import urlencode

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.clients.records.record_reader.ranges import Bounds

from ..decoding import decoder_of
from ..page import REFRESH_HEADER, cluster_of, done, path_part, render_aside
from ..queries import Result
from ..rows import Rows
from .records import RECORDS_PER_PAGE, SEARCH_S, Query, bounds_for, is_versioned, read, table_of
from .sql import missing_packages, run

# The columns that describe a record, and not its row.
HIDDEN: Final = (
    "_(partition|offset|timestamp|headers|tombstone|error|raw_key|raw_value|unavailable|event_us)"
)
PAUSE_FACTOR: Final = 3  # An open page leaves most of the time to other queries.
UNCHANGED_S: Final = 60.0  # A topic that was created again may have the same offsets.
RESULTS_KEPT_MAX: Final = 4  # Per user.


class Computed(NamedTuple):
    result: Result
    bounds: Bounds
    due_s: float

    def is_due(self, bounds: Bounds) -> bool:
        is_unchanged = bounds == self.bounds and self.result.problem is None
        return time.monotonic() >= self.due_s + (UNCHANGED_S if is_unchanged else 0)


async def current_rows(request: Request) -> Response:
    topic = request.path_params["topic"]
    query = Query(topic, is_committed=True)
    cluster = cluster_of(request)
    _, bounds = await cluster.ask(bounds_for, query)
    # The newest records tell what the topic is. Reading them also checks the user's rights.
    rows = Rows(await decoder_of(request, topic), ())
    found = await read(request, query, bounds, count=RECORDS_PER_PAGE, seconds=SEARCH_S, rows=rows)
    table = await cluster.run(lambda _session: table_of(request, query, found.records, rows))
    has_versions = await is_versioned(request, topic, rows)
    if not has_versions and not table["has_changes"]:
        return done(f"/topics/{path_part(topic)}")

    is_window = has_versions and "window_start" in table["fields"]
    # The key of a view's row need not be among its columns.
    hidden = HIDDEN if has_versions and not is_window else f"{HIDDEN}|_key"
    order = "window_start desc, _key" if is_window else "1"
    # The cluster knows this topic, so its name has no quotes.
    text = f"select * not similar to '{hidden}'\nfrom \"{topic}\"\norder by {order}"
    latest_rows = () if has_versions else (topic,)
    return await render_aside(
        request,
        "pages/current_rows.html",
        topic={"topic": topic},
        is_drawn=has_versions,
        result=await result_of(request, text, latest_rows, bounds),
        sql_query=urlencode({"query": text, "latest_rows": latest_rows}, doseq=True),
    )


async def result_of(
    request: Request, text: str, latest_rows: tuple[str, ...], bounds: Bounds
) -> Result:
    """Run the query. A page that refreshes itself gets the last result until a new one is due."""
    if missing := missing_packages():
        return Result(problem=missing)
    kept: dict[str, Computed] = cluster_of(request).kept("current rows", dict)
    if REFRESH_HEADER in request.headers and text in kept and not kept[text].is_due(bounds):
        return kept[text].result

    started_s = time.monotonic()
    result = await run(request, text, is_live=True, latest_rows=latest_rows)
    now_s = time.monotonic()
    # Leaving the page stops the query, which the next visit must not report.
    if not await request.is_disconnected():
        kept[text] = Computed(result, bounds, now_s + PAUSE_FACTOR * (now_s - started_s))
    if len(kept) > RESULTS_KEPT_MAX:
        del kept[next(iter(kept))]
    return result


ROUTES: Final = (Route("/topics/{topic}/rows", current_rows),)
