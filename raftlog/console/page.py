"""From values to HTML, and from the forms of a page to values."""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Mapping
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar
from urllib.parse import parse_qsl, quote, unquote, urlencode

from jinja2 import Environment, FileSystemLoader, StrictUndefined
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from raftlog.client.errors import ClientError, InvalidArgument, NotFound, Refused, Unreachable
from raftlog.records.fetching.unpacking import DamagedBatch
from raftlog.text.display import counted, duration_text, iso_time, printable, size_text

from .cluster import Busy, Cluster
from .markup import preview, readable
from .proxied import ROOT

if TYPE_CHECKING:
    from .accounts import Account

FORM_BYTES_MAX: Final = 20_000_000
FORM_FIELDS_MAX: Final = 2_000
# Cookies with the message of a change that was made, for the page after it.
MESSAGES: Final = ("notice", "problem")
MESSAGE_LENGTH_MAX: Final = 800
REFRESH_HEADER: Final = "x-refresh"  # It marks requests that only update parts of a page.
SPECIAL: Final = re.compile("[/%~]")
MARKED: Final = re.compile("~([0-9A-F]{2})")
AUTHORIZATION_FAILED: Final = frozenset({29, 30, 31, 53})

T = TypeVar("T")


def cluster_of(request: Request) -> Cluster:
    """The cluster with the rights of the user who has signed in."""
    account: Account = request.state.account
    return account.cluster


def render(request: Request, template: str, *, status: int = 200, **values: Any) -> Response:
    """The page of a template, which gets these values, `account`, `request`, `root`, `theme` and
    the `messages` of the last change.
    """
    cookies = {} if REFRESH_HEADER in request.headers else request.cookies
    messages = {name: unquote(cookies.get(name, "")) for name in MESSAGES}
    shared = {
        "account": getattr(request.state, "account", None),
        "messages": messages,
        "request": request,
        "root": request.scope.get(ROOT, ""),
        "tabs": request.app.state.tabs,
        "theme": request.cookies.get("theme", ""),
    }
    response = HTMLResponse(
        environment().get_template(template).render(shared | values), status_code=status
    )
    for name in cookies.keys() & set(MESSAGES):
        response.delete_cookie(name, samesite="lax")
    return response


async def render_aside(request: Request, template: str, **values: Any) -> Response:
    """`render` in a thread, for a page that grows with a record.

    Other pages are served meanwhile. Raises Busy.
    """
    return await cluster_of(request).run(lambda _session: render(request, template, **values))


async def if_possible(answer: Awaitable[T]) -> T | None:
    """Return None if the user may not know this part of the page, or if a node does not answer."""
    try:
        return await answer
    except ClientError:
        return None


def done(path: str, notice: str = "", *, problem: str = "") -> Response:
    """Show a page after a change, with a message: what was done, or why not."""
    response = RedirectResponse(path, status_code=303)
    for name, text in zip(MESSAGES, (notice, problem), strict=True):
        if text:
            response.set_cookie(
                name, quote(text[:MESSAGE_LENGTH_MAX]), max_age=60, httponly=True, samesite="lax"
            )
    return response


async def form_of(request: Request) -> dict[str, str]:
    """The fields of a form.

    Raises InvalidArgument if there are too many or if they are too large. Of equal names, the last
    one counts.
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
    try:
        found = parse_qsl(
            bytes(body).decode("ascii"),
            keep_blank_values=True,
            errors="strict",
            max_num_fields=FORM_FIELDS_MAX,
        )
    except ValueError as error:
        raise InvalidArgument(f"the form can't be read: {error}") from None
    # Browsers send all line ends like this.
    return [(name, value.replace("\r\n", "\n")) for name, value in found]


def linked(request: Request, **changes: object) -> str:
    """The address of the same page with other parameters.

    None removes one, and a list repeats it.
    """
    given = {
        name: [value for value in request.query_params.getlist(name) if value]
        for name in request.query_params
    }
    return "?" + urlencode(
        {name: value for name, value in (given | changes).items() if value not in (None, "")},
        doseq=True,
    )


def path_part(name: str) -> str:
    """A name as one part of an address.

    Browsers, proxies and servers treat some names specially even if they are encoded, such as
    `a/b`, `..` and an empty one. In these, `~2F` stands for `/`.
    """
    marked = SPECIAL.sub(lambda found: f"~{ord(found[0]):02X}", name)
    return quote(marked.replace(".", "~2E") if marked in (".", "..") else marked, safe="~") or "~"


def name_of(request: Request, parameter: str) -> str:
    """The name that `path_part` has put into the address."""
    text: str = request.path_params[parameter]
    return MARKED.sub(lambda found: chr(int(found[1], 16)), text) if text != "~" else ""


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
        "number": lambda value: "-" if value is None else f"{value:,}",
        "part": path_part,
        "preview": preview,
        "readable": readable,
        "shorter": first_of,
        "size": lambda value: "-" if value is None else size_text(value),
        "time": iso_time,
    }
    found.globals |= {"linked": linked}
    return found


def first_of(servers: str) -> str:
    """`kafka-1:9092 and 2 more`."""
    first, *others = servers.split(",")
    return f"{first} and {len(others)} more" if others else first


def json_response(value: Any) -> Response:
    return Response(json.dumps(value, separators=(",", ":")), media_type="application/json")


def status_of(error: ClientError) -> int:
    """The HTTP status for an error of the cluster or of the user."""
    if isinstance(error, (Unreachable, Busy)):
        return 503
    if isinstance(error, DamagedBatch):
        return 502
    if isinstance(error, Refused) and error.code in AUTHORIZATION_FAILED:
        return 403
    return 404 if isinstance(error, NotFound) else 400
