"""Shows errors, together with the form whose input has caused them."""

from __future__ import annotations

import traceback
from pathlib import Path

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response
from starlette.routing import Match, Route

from raftlog.base.errors import RaftlogError
from raftlog.base.text.passwords import without_passwords
from raftlog.clients.connection.errors import ClientError

from .page import REFRESH_HEADER, render, status_of
from .refill import filter_form


async def show_problem(request: Request, error: Exception) -> Response:
    """Show an error of the cluster or of the user's input, and keep that input."""
    status = status_of(error) if isinstance(error, ClientError) else 400
    if status >= 500 or REFRESH_HEADER in request.headers:
        return problem_page(request, str(error), status=status)
    form = ""
    if request.method == "POST":
        request.state.problem = str(error)
        page = await _page_at(request, request.scope["query_string"])
        del request.state.problem
        if page is not None:
            page.status_code = status
            return page
    elif request.query_params and (page := await _page_at(request, b"")) is not None:
        # Only the form is shown. The page's unfiltered rows would look like its result.
        form = filter_form(bytes(page.body).decode(), request.query_params.multi_items())
    return problem_page(request, str(error), status=status, form=form)


async def show_status(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    problem = "there is no such page" if error.status_code == 404 else error.detail
    return problem_page(request, problem, status=error.status_code)


async def show_unexpected(request: Request, error: Exception) -> Response:
    """Show an unexpected exception, and warn with the place where it was raised."""
    last = traceback.extract_tb(error.__traceback__)[-1]
    problem = f"unexpected {type(error).__name__}: {error}"
    request.app.state.warn(
        f"{request.url.path}: {problem} ({Path(last.filename).name}:{last.lineno})"
    )
    return problem_page(request, without_passwords(problem), status=500)


def problem_page(request: Request, problem: str, *, status: int, form: str = "") -> Response:
    """Render the page of an error. `form` is HTML."""
    return render(
        request,
        "layout/problem.html",
        status=status,
        problem=problem,
        is_temporary=status == 503,
        form=form,
    )


async def _page_at(request: Request, query: bytes) -> HTMLResponse | None:
    """Render the page at the request's path with another query. Returns None if that fails."""
    scope = {**request.scope, "method": "GET", "query_string": query}
    for route in request.app.routes:
        # A path such as `export.csv` is a download, which has no form and may take long.
        is_page = isinstance(route, Route) and "." not in route.path
        if is_page and route.matches(scope)[0] is Match.FULL:
            try:
                page = await route.endpoint(Request(scope, request.receive))
            except ClientError, RaftlogError, HTTPException:
                return None
            return page if isinstance(page, HTMLResponse) else None
    return None
