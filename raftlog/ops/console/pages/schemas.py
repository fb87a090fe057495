"""The pages of the schema registry: its subjects, and each version of a schema.

They exist only if the console has a registry. Requests use the login of the signed-in user, so the
registry decides what the pages show.
"""

from __future__ import annotations

from typing import Any, Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.clients.connection.session import Session
from raftlog.clients.records.schemas.registry_access import open_registry
from raftlog.clients.registry.contexts import ENDS, unqualified

from ..decoding import registry_of
from ..differences import differences
from ..lists import Column, listed
from ..page import cluster_of, name_of, render

TAB: Final = ("Schemas", "/schemas")


def topic_of(subject: str) -> str | None:
    """The topic whose keys or values have the schemas of a subject."""
    name = unqualified(subject)
    return next(
        (name.removesuffix(end) for end in ENDS if name.endswith(end) and name != end), None
    )


COLUMNS: Final = {
    "name": Column("Subject", lambda subject: subject),
    "topic": Column("Topic", topic_of, help="Its keys or values have these schemas"),
}


async def required_registry(request: Request) -> str:
    """Return the address of the registry. Raises HTTPException if there is none."""
    url = await registry_of(request)
    if url is None:
        raise HTTPException(404)
    return url


async def schemas(request: Request) -> Response:
    url = await required_registry(request)

    subjects = await cluster_of(request).run(lambda session: open_registry(session, url).subjects())
    listing = listed(request, subjects, COLUMNS, name=str)
    return render(request, "pages/schemas.html", listing=listing, topic_of=topic_of)


async def schema(request: Request) -> Response:
    """One version of a subject and, with `compare`, how it differs from another one."""
    url = await required_registry(request)
    subject = name_of(request, "subject")
    numbers = (request.query_params.get(name, "") for name in ("version", "compare"))
    wanted, compared = (
        int(number) if number.isdecimal() and len(number) < 10 else None for number in numbers
    )

    def ask(session: Session) -> dict[str, Any]:
        registry = open_registry(session, url)
        version = registry.version(subject, wanted)
        if compared is None:
            return {"version": version, "other": None}
        other = registry.version(subject, compared)
        old, new = sorted((version, other), key=lambda each: each.number)
        return {
            "version": version,
            "other": other,
            "old": old,
            "new": new,
            "changes": differences(old=old.text, new=new.text),
        }

    found = await cluster_of(request).run(ask)
    return render(request, "pages/schema.html", subject=subject, topic=topic_of(subject), **found)


ROUTES: Final = (Route("/schemas", schemas), Route("/schemas/{subject}", schema))
