"""SQL over topics, with the rights of the user who has signed in.

The address has the query, so it can be shared.
"""

from __future__ import annotations

import time
from typing import Any, Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.base.errors import ConfigError
from raftlog.base.extras import require
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.schemas.registry_access import LOCAL
from raftlog.clients.registry.embedded import start_registry
from raftlog.pipelines.job_state.owners import is_bookkeeping

from ..decoding import registry_of
from ..page import cluster_of, render, render_aside, status_of
from ..queries import QUERY_CHARS_MAX, Queries, Result, job_of
from .topics import rows_of

TAB: Final = ("SQL", "/sql")
TOPICS_MAX: Final = 24


async def sql(request: Request) -> Response:
    text = request.query_params.get("query", "").replace("\r\n", "\n").strip()
    if missing := missing_packages():
        return render(request, "pages/sql.html", missing=missing)
    started_s = time.monotonic()
    options: dict[str, Any] = {
        "all_versions": "all_versions" in request.query_params,
        "latest_rows": tuple(request.query_params.get("latest_rows", "").replace(",", " ").split()),
        "as_csv": request.url.path.endswith(".csv"),
    }
    result = await run(request, text, **options) if text else None
    took_s = time.monotonic() - started_s
    # A file can't show warnings, so the user must have seen them on a page.
    if result and result.csv and (not result.warnings or "anyway" in request.query_params):
        name = "result-with-warnings" if result.warnings else "result"
        if result.guarded_count:
            name += f"-{result.guarded_count}-guarded"
        headers = {"Content-Disposition": f'attachment; filename="{name}.csv"'}
        return Response(result.csv, media_type="text/csv", headers=headers)

    topics: list[str] = []
    if not text:
        rows = await rows_of(cluster_of(request))
        topics = [row.name for row in rows if not is_bookkeeping(row.name)]
    return await render_aside(
        request,
        "pages/sql.html",
        status=result.status if result and (result.problem is not None or result.csv) else 200,
        missing="",
        text=text,
        chars_max=QUERY_CHARS_MAX,
        limits=request.app.state.queries.limits,
        topics=topics[:TOPICS_MAX],
        result=result,
        took_s=took_s,
    )


def missing_packages() -> str:
    """Return what SQL lacks and how to install it, or an empty string."""
    try:
        require("SQL", extra="tables", also=("duckdb", "psutil"))
    except ConfigError as error:
        return str(error)
    return ""


async def run(request: Request, text: str, *, is_live: bool = False, **options: Any) -> Result:
    """Run a query in a child process. The options are those of `job_of`."""
    queries: Queries = request.app.state.queries
    cluster = cluster_of(request)
    try:
        registry = await registry_of(request)
        url = await cluster.run(start_registry) if registry == LOCAL else ""
        job = job_of(
            cluster.session,
            text,
            queries.limits,
            registry=registry,
            local_registry_url=url,
            **options,
        )
        return await queries.run(job, is_gone=request.is_disconnected, is_live=is_live)
    except ClientError as error:
        return Result(problem=str(error), status=status_of(error))


ROUTES: Final = (Route("/sql", sql), Route("/sql/result.csv", sql))
