"""The list of quotas of users, clients and addresses, and the form that changes them."""

from __future__ import annotations

from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.base.protocol.quotas import QuotaKey
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.quotas import ALL_OTHERS, QuotaAdmin, owner_of, quota_value
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument

from ..access import Hidden, ask_to_remove, remarks_on_user, seen, way_back
from ..page import changed, done, form_of, render
from ..shown import check_unchanged

PATH: Final = "/access/quotas"
MEANINGS: Final = {
    QuotaKey.PRODUCE: "Bytes written per second, on each node",
    QuotaKey.FETCH: "Bytes read per second, on each node",
    QuotaKey.REQUEST: "Percent of a node's time",
    QuotaKey.MUTATION: "Partitions created and deleted per second",
    QuotaKey.CONNECTION: "New connections per second, only for addresses",
}


async def quotas(request: Request) -> Response:
    found = await seen(
        request,
        "quotas",
        lambda brokers: connect(QuotaAdmin, brokers).list_quotas(),
        operation="describe-configs",
    )
    reason = found if isinstance(found, Hidden) else None
    rows = [] if isinstance(found, Hidden) else found
    return render(
        request,
        "pages/quotas.html",
        tab="Quotas",
        rows=rows,
        reason=reason,
        meanings=MEANINGS,
        given=request.query_params,
    )


async def change(request: Request) -> Response:
    """Set or remove a quota. Ask before removing one that is not for a single user or address."""
    fields = {name: value.strip() for name, value in (await form_of(request)).items()}
    key = fields.get("quota", "")
    path = way_back(fields, PATH)
    user, client_id, ip = (fields.get(name) or None for name in ("user", "client_id", "ip"))
    try:
        owner = owner_of(user, client_id, ip)
        if not owner:
            raise InvalidArgument(
                "name a user, a client or an address; * means each one without a quota"
            )
        value = (
            None if fields.get("action") == "remove" else quota_value(key, fields.get("value", ""))
        )
    except InvalidArgument as error:
        return done(path, problem=str(error))
    whose = ", ".join(f"{kind} {name}" for kind, name in owner.items())
    notice = f"{key} of {whose} is {'removed' if value is None else f'{value:,.10g}'}"
    is_for_everybody = (user or ip or ALL_OTHERS) == ALL_OTHERS
    if value is None and is_for_everybody and "confirmed" not in fields:
        return ask_to_remove(
            request,
            fields,
            back=path,
            question=f"Remove the quota {key} of {whose}?",
            effect="It applies to everybody who has no more specific quota.",
        )
    remarks = [] if value is None else await remarks_on_user(request, user)

    def do(brokers: Brokers) -> None:
        quotas, unset = ({}, [key]) if value is None else ({key: value}, [])
        admin = connect(QuotaAdmin, brokers, warn=remarks.append)
        if value is None:
            values = {
                (row.user, row.client_id, row.ip, row.name): str(row.value)
                for row in admin.list_quotas()
            }
            present = values.get((user, client_id, ip, key), "")
            check_unchanged(fields.get("shown"), present, f"{key} of {whose} has changed")
        admin.alter_quotas(user=user, client_id=client_id, ip=ip, quotas=quotas, unset=unset)

    return await changed(request, path, notice, do, remarks=remarks)


ROUTES: Final = (Route(PATH, quotas), Route(PATH, change, methods=["POST"]))
