"""Builds the console's application: its routes and the sign-in."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final
from urllib.parse import urlencode

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Receive, Scope, Send

from raftlog.base.errors import RaftlogError
from raftlog.clients.connection.errors import ClientError, LoginRefused
from raftlog.clients.connection.session import Session
from raftlog.clients.records.schemas.registry_access import open_registry
from raftlog.ops.local.up.lazy_console import KEY_PARAMETER

from .accounts import OUTAGES, Accounts
from .cluster import Workers
from .guard import SAFE_METHODS, Guard
from .page import done, form_of, linked, own_address, own_path, render, status_of
from .pages import PAGES, TABS, overview, topics
from .pages.schemas import TAB as SCHEMAS
from .problems import problem_page, show_problem, show_status, show_unexpected
from .proxied import Proxied, root_of
from .queries import Queries

STATIC: Final = "/static"
SIGN_IN: Final = "/sign-in"
SIGN_OUT: Final = "/sign-out"
THEME: Final = "/theme"
WITHOUT_CLUSTER: Final = (SIGN_IN, SIGN_OUT, THEME)  # These need no valid login.
COOKIE: Final = "raftlog-console"
# What brokers say after a login with SCRAM and with PLAIN.
WRONG_PASSWORD: Final = re.compile("invalid credentials|Invalid username or password")
THEMES: Final = ("", "light", "dark")

_log = logging.getLogger(__name__)


def make_app(
    session: Session,
    *,
    key: str | None = None,
    hosts: Collection[str] = (),
    registry: str | None = None,
    path: str = "",
    warn: Callable[[str], None] = _log.error,
) -> Starlette:
    """Return the console for the cluster of a session.

    With a `key`, users need that key or a login of the cluster: see `accounts.py`. `hosts` are the
    names by which they reach the console. `registry` is the address of the schema registry, as for
    `raftlog consume --registry`. `path` is where a proxy shows the console, such as /kafka. `warn`
    gets one line for each unexpected error.

    Raises ClientError if the client properties are wrong.
    """
    root = root_of(path, "--path")
    workers = Workers()
    accounts = Accounts(session, workers, key=key)

    @asynccontextmanager
    async def lifespan(_app: Starlette) -> AsyncIterator[None]:
        warming = asyncio.create_task(warm_up(accounts, registry))
        yield
        warming.cancel()
        workers.close()

    app = Starlette(
        routes=[
            Mount(STATIC, StaticFiles(directory=Path(__file__).parent / "static")),
            Route(SIGN_IN, sign_in, methods=["GET", "POST"]),
            Route(SIGN_OUT, sign_out, methods=["POST"]),
            Route(THEME, choose_theme, methods=["POST"]),
            *(route for page in PAGES for route in page.ROUTES),
        ],
        middleware=[
            Middleware(Guard, hosts=hosts),
            Middleware(Proxied, root=root),
            Middleware(SignedIn, accounts=accounts),
        ],
        exception_handlers={
            ClientError: show_problem,
            RaftlogError: show_problem,
            HTTPException: show_status,
            Exception: show_unexpected,
        },
        lifespan=lifespan,
    )
    app.state.accounts = accounts
    app.state.registry = registry
    app.state.queries = Queries()
    app.state.warn = warn
    app.state.tabs = lambda: [tab for tab in TABS if app.state.registry or tab != SCHEMAS]
    return app


async def warm_up(accounts: Accounts, registry: str | None) -> None:
    """Fill the cache for the first pages while the browser starts.

    With thousands of topics, that takes longer than a page should.
    """
    if accounts.is_open:
        with suppress(ClientError, RaftlogError):
            await overview.survey_of(accounts.owner.cluster)
            await topics.rows_of(accounts.owner.cluster)
            await topics.sizes_of_topics(accounts.owner.cluster)
            if registry is not None:
                # This imports the registry's packages, which is the slowest part.
                await accounts.owner.cluster.run(open_registry, registry)


class SignedIn:
    """ASGI middleware that finds the account of a request, or redirects to the sign-in page."""

    def __init__(self, app: ASGIApp, *, accounts: Accounts) -> None:
        self._app = app
        self._accounts = accounts

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["path"].startswith(f"{STATIC}/"):
            await self._app(scope, receive, send)
            return
        request = Request(scope)
        key = request.query_params.get(KEY_PARAMETER) if request.method == "GET" else None
        token = None if key is None else self._accounts.open_with_key(key)
        if token is not None:
            # The redirect removes the key from the browser's address bar.
            path = request.url.path + linked(request, **{KEY_PARAMETER: None})
            await signed_in(request, token, path)(scope, receive, send)
            return
        token = request.cookies.get(cookie_name(request))
        account = request.state.account = self._accounts.account_of(token)
        needs_login = self._accounts.has_passwords and scope["path"] not in WITHOUT_CLUSTER
        if account is not None and needs_login:
            try:
                await (account.confirm() if request.method in SAFE_METHODS else account.log_in())
            except ClientError as error:
                # Signing in again helps neither the owner, nor during an outage.
                if account is self._accounts.owner or isinstance(error, OUTAGES):
                    response = problem_page(request, str(error), status=status_of(error))
                    await response(scope, receive, send)
                    return
                self._accounts.close(token)
                request.state.account = None
        if request.state.account is None and scope["path"] != SIGN_IN:
            await RedirectResponse(sign_in_address(request), status_code=303)(scope, receive, send)
            return
        await self._app(scope, receive, send)


def sign_in_address(request: Request) -> str:
    """Return the address of the sign-in page, which then leads to the page of this request."""
    wanted = {}
    if request.method == "GET":  # A form is not submitted again.
        if (address := own_address(request, **{KEY_PARAMETER: None})) != "/":
            wanted["next"] = address
        if KEY_PARAMETER in request.query_params:
            wanted["key"] = "invalid"
    return f"{SIGN_IN}?{urlencode(wanted)}".removesuffix("?")


def cookie_name(request: Request) -> str:
    """Return a name with the port, because browsers share cookies among a host's ports."""
    return f"{COOKIE}-{request.url.port or 80}"


def signed_in(request: Request, token: str, path: str) -> Response:
    response = RedirectResponse(path, status_code=303)
    response.set_cookie(cookie_name(request), token, httponly=True, samesite="lax")
    return response


async def sign_in(request: Request) -> Response:
    accounts: Accounts = request.app.state.accounts
    user = ""
    problem = ""
    if request.method == "POST" and accounts.has_passwords:
        fields = await form_of(request)
        user = fields.get("user", "")
        try:
            token = await accounts.open(user, fields.get("password", ""))
            return signed_in(request, token, own_path(request.query_params.get("next", "/")))
        except ClientError as error:
            is_wrong = isinstance(error, LoginRefused) and WRONG_PASSWORD.search(str(error))
            problem = "Wrong user or password." if is_wrong else str(error)
    return render(
        request,
        "layout/sign_in.html",
        accounts=accounts,
        user=user,
        problem=problem,
        has_invalid_key="key" in request.query_params,
        has_ended=request.state.account is None and cookie_name(request) in request.cookies,
        status=403 if problem else 200,
    )


async def sign_out(request: Request) -> Response:
    request.app.state.accounts.close(request.cookies.get(cookie_name(request)))
    response = RedirectResponse(SIGN_IN, status_code=303)
    response.delete_cookie(cookie_name(request), samesite="lax")
    return response


async def choose_theme(request: Request) -> Response:
    """Store the theme in a cookie: light, dark, or empty for that of the system."""
    fields = await form_of(request)
    response = done(own_path(fields.get("path", "/")))
    theme = fields.get("theme", "")
    if theme in THEMES:
        response.set_cookie("theme", theme, max_age=365 * 86400, httponly=True, samesite="lax")
    return response
