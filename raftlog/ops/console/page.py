"""Renders templates, reads forms, and builds the links of the console's pages."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote, urlencode

from jinja2 import Environment, FileSystemLoader, StrictUndefined
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from raftlog.base.text.display import counted, duration_text, iso_time, printable, size_text
from raftlog.clients.admin.lag_figures import lag_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import (
    ClientError,
    InvalidArgument,
    LeaderUnavailable,
    NotAuthorized,
    NotFound,
    SubjectForbidden,
    Unreachable,
    as_invalid_argument,
)
from raftlog.clients.records.batch_fetcher.unpacking import DamagedBatch
from raftlog.pipelines.job_state.kinds import KINDS, properties_of

from .accounts import Account
from .cluster import Busy, Cluster
from .markup import key_preview, preview, readable
from .proxied import ROOT
from .refill import Submitted, with_input

FORM_BYTES_MAX: Final = 20_000_000
FORM_FIELDS_MAX: Final = 2_000
FORM_KEPT_BYTES_MAX: Final = 100_000  # Per account.
# The cookies that carry the result of a change to the next page.
MESSAGES: Final = ("notice", "problem")
MESSAGE_LENGTH_MAX: Final = 800
REFRESH_HEADER: Final = "x-refresh"  # It marks requests that only update parts of a page.
NEEDS_ESCAPE: Final = re.compile("[/%~]")
TILDE_ESCAPE: Final = re.compile("~([0-9A-F]{2})")


def cluster_of(request: Request) -> Cluster:
    """The cluster with the rights of the user who has signed in."""
    account: Account = request.state.account
    return account.cluster


def render(request: Request, template: str, *, status: int = 200, **values: Any) -> Response:
    """Render a template with these values.

    The template also gets `account`, `request`, `root`, `tabs`, `theme`, and the `messages` of the
    last change. If that change has failed, its form gets the user's input back.
    """
    # A background refresh must not use up the message that is meant for the next whole page.
    cookies = {} if REFRESH_HEADER in request.headers else request.cookies
    messages = {name: unquote(cookies.get(name, "")) for name in MESSAGES}
    messages["problem"] = getattr(request.state, "problem", messages["problem"])
    account: Account | None = getattr(request.state, "account", None)
    shared = {
        "account": account,
        "messages": messages,
        "request": request,
        "root": request.scope.get(ROOT, ""),
        "tabs": request.app.state.tabs(),
        "theme": request.cookies.get("theme", ""),
    }
    page = environment().get_template(template).render(shared | values)
    if messages["problem"] and account is not None and account.submitted is not None:
        page = with_input(page, account.submitted, page_path=_browser_path(request))
    response = HTMLResponse(page, status_code=status)
    for name in cookies.keys() & set(MESSAGES):
        response.delete_cookie(name, samesite="lax")
    return response


def _browser_path(request: Request) -> str:
    """Return the request's path with the root of a proxy, and without percent-encoding."""
    return f"{request.scope.get(ROOT, '')}{request.scope['path']}"


async def render_aside(request: Request, template: str, **values: Any) -> Response:
    """Call `render` in a thread, for a page that may be as large as a record.

    Other pages are served meanwhile. Raises Busy.
    """
    return await cluster_of(request).run(lambda _session: render(request, template, **values))


async def if_possible[T](answer: Awaitable[T]) -> T | None:
    """Await an optional part of a page. Returns None after a ClientError."""
    try:
        return await answer
    except ClientError:
        return None


def done(path: str, notice: str = "", *, problem: str = "") -> Response:
    """Redirect to a page after a change, and show the notice or the problem there."""
    response = RedirectResponse(path, status_code=303)
    for name, text in zip(MESSAGES, (notice, problem), strict=True):
        if text:
            response.set_cookie(
                name, quote(text[:MESSAGE_LENGTH_MAX]), max_age=60, httponly=True, samesite="lax"
            )
    return response


async def changed(
    request: Request,
    path: str,
    notice: str,
    change: Callable[[Brokers], object],
    *,
    remarks: Sequence[str] = (),
) -> Response:
    """Change the cluster, and redirect to `path` with the notice or with the error.

    `remarks` follow the notice. `change` may add to them.
    """
    try:
        await cluster_of(request).do(change)
    except ClientError as error:
        return done(path, problem=str(error))
    return done(path, "; ".join((notice, *remarks)))


async def form_of(request: Request) -> dict[str, str]:
    """Return the fields of a form. If a name is repeated, the last value counts.

    Raises InvalidArgument if there are too many fields, or if they are too large.
    """
    return dict(await fields_of(request))


def check_confirmed(fields: Mapping[str, str], name: str) -> None:
    """Raises InvalidArgument if the user has not typed the name of what a form deletes."""
    if fields.get("name", "").strip() != name.strip():
        raise InvalidArgument(f"nothing was deleted: type {name} to confirm")


async def fields_of(request: Request) -> list[tuple[str, str]]:
    """The fields of a form, which may have several with one name. Raises InvalidArgument."""
    body = bytearray()
    async for part in request.stream():
        body += part
        if len(body) > FORM_BYTES_MAX:
            raise InvalidArgument(f"the form has more than {size_text(FORM_BYTES_MAX)}")
    with as_invalid_argument("the form can't be read:"):
        found = parse_qsl(
            bytes(body).decode("ascii"),
            keep_blank_values=True,
            errors="strict",
            max_num_fields=FORM_FIELDS_MAX,
        )
    # Browsers send every line ending as CRLF.
    fields = [(name, value.replace("\r\n", "\n")) for name, value in found]
    account: Account | None = getattr(request.state, "account", None)
    if account is not None:
        kept = [(name, value) for name, value in fields if name != "password"]
        is_small = len(body) <= FORM_KEPT_BYTES_MAX
        account.submitted = Submitted(_browser_path(request), kept) if is_small else None
    return fields


def linked(request: Request, **changes: object) -> str:
    """Return the link to the same page with changed query parameters.

    The value None removes a parameter, and a list repeats it.
    """
    given = {
        name: [value for value in request.query_params.getlist(name) if value]
        for name in request.query_params
    }
    kept = {name: value for name, value in (given | changes).items() if value not in (None, "")}
    return "?" + urlencode(kept, doseq=True)


def own_address(request: Request, **changes: object) -> str:
    """Return the path and the query of this page, to come back to it. See `linked`."""
    return quote(request.scope["path"]) + linked(request, **changes).removesuffix("?")


def own_path(path: str) -> str:
    """Return the path if it stays on this site, or else "/". `//example.com` would leave it."""
    return path if path.startswith("/") and not path.startswith(("//", "/\\")) else "/"


def path_part(name: str) -> str:
    """Encode a name as one segment of a URL path.

    Browsers, proxies and servers treat some names specially even if they are percent-encoded, such
    as `a/b`, `..` and the empty name. So these are escaped with a tilde: `~2F` stands for `/`.
    """
    escaped = NEEDS_ESCAPE.sub(lambda found: f"~{ord(found[0]):02X}", name)
    if escaped in (".", ".."):
        escaped = escaped.replace(".", "~2E")
    # A single `~` stands for the empty name.
    return quote(escaped, safe="~") or "~"


def name_of(request: Request, parameter: str) -> str:
    """Decode a path parameter that `path_part` has encoded."""
    text: str = request.path_params[parameter]
    return TILDE_ESCAPE.sub(lambda found: chr(int(found[1], 16)), text) if text != "~" else ""


@cache
def environment() -> Environment:
    folder = Path(__file__).parent
    found = Environment(
        loader=FileSystemLoader(folder),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    found.filters |= {
        "counted": counted,
        "data": printable,
        "duration": duration_text,
        "key_preview": key_preview,
        "lag": lag_of,
        "number": lambda value: "-" if value is None else f"{value:,}",
        "part": path_part,
        "preview": preview,
        "readable": readable,
        "shorter": first_of,
        "size": lambda value: "-" if value is None else size_text(value),
        "time": iso_time,
    }
    found.globals |= {
        "linked": linked,
        "own_address": own_address,
        "properties_of": properties_of,
        "JOB_LABELS": {name: kind.label for name, kind in KINDS.items()},
    }
    return found


def first_of(servers: str) -> str:
    """Shorten a list of servers, as in `kafka-1:9092 and 2 more`."""
    first, *others = servers.split(",")
    return f"{first} and {len(others)} more" if others else first


def status_of(error: ClientError) -> int:
    """The HTTP status for an error of the cluster or of the user."""
    if isinstance(error, (Unreachable, LeaderUnavailable, Busy)):
        return 503
    if isinstance(error, DamagedBatch):
        return 502
    if isinstance(error, (NotAuthorized, SubjectForbidden)):
        return 403
    return 404 if isinstance(error, NotFound) else 400
