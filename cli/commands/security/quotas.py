"""`raftlog quotas`: show and change how much users, client ids and addresses may use."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final

import typer

from raftlog.base.protocol.quotas import QuotaKey
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.quotas import QuotaAdmin, owner_of, quota_value
from raftlog.clients.connection.errors import InvalidArgument, Refused
from raftlog.clients.connection.pairs import parse_pairs

from ...command import CommandSession, command
from ...outcomes import Outcome, report
from ...terminal.output import print_list, print_remark, print_warning

app = typer.Typer(
    help="Show and change how much users, client ids and addresses may use.", no_args_is_help=True
)

COLUMNS: Final = ("user", "client_id", "ip", "quota", "value")
QUOTAS: Final = ", ".join(QuotaKey)

UserOption = Annotated[
    str | None,
    typer.Option(
        "--user", "-u", metavar="USER", help="A user, or '*' for each user without a quota."
    ),
]
ClientIdOption = Annotated[
    str | None,
    typer.Option(
        "--client-id", "-c", metavar="ID", help="A client id, or '*' for each one without a quota."
    ),
]
IpOption = Annotated[
    str | None,
    typer.Option(
        "--ip", metavar="ADDRESS", help="An address, or '*' for each one without a quota."
    ),
]


@command(app, "list", "quotas list --user alice")
def list_quotas(
    session: CommandSession,
    user: UserOption = None,
    client_id: ClientIdOption = None,
    ip: IpOption = None,
) -> None:
    """List the quotas."""
    check_owner(user, client_id, ip)
    with connect(QuotaAdmin, session) as admin:
        quotas = admin.list_quotas(user=user, client_id=client_id, ip=ip)
    rows = [row(quota.user, quota.client_id, quota.ip, quota.name, quota.value) for quota in quotas]
    print_list(COLUMNS, rows, as_json=session.as_json)


@command(
    app,
    "set",
    "quotas set producer_byte_rate=10000000 --user alice",
    "quotas set connection_creation_rate=20 --ip '*'",
)
def set_quotas(
    session: CommandSession,
    quotas: Annotated[
        list[str], typer.Argument(metavar="QUOTA=VALUE", help=f"One or more of {QUOTAS}.")
    ],
    user: UserOption = None,
    client_id: ClientIdOption = None,
    ip: IpOption = None,
) -> int:
    """Set quotas of a user, a client id, a client id of a user, or an address.

    Rates are per second.
    """
    changes = {
        name: quota_value(name, text) for name, text in parse_pairs(quotas, "the quota").items()
    }
    return alter(session, user, client_id, ip, changes, done="set")


@command(app, "unset", "quotas unset producer_byte_rate --user alice")
def unset(
    session: CommandSession,
    quotas: Annotated[list[str], typer.Argument(metavar="QUOTA", help=f"One or more of {QUOTAS}.")],
    user: UserOption = None,
    client_id: ClientIdOption = None,
    ip: IpOption = None,
) -> int:
    """Remove quotas."""
    return alter(session, user, client_id, ip, dict.fromkeys(quotas), done="unset")


def alter(
    session: CommandSession,
    user: str | None,
    client_id: str | None,
    ip: str | None,
    changes: Mapping[str, float | None],
    *,
    done: str,
) -> int:
    """Change quotas, all or none. The value None removes a quota."""
    check_owner(user, client_id, ip)
    whose = ", ".join(f"{kind} {name}" for kind, name in owner_of(user, client_id, ip).items())
    if not whose:
        raise InvalidArgument("name the owner with --user, --client-id or --ip")
    quotas = {name: value for name, value in changes.items() if value is not None}
    problem = None
    with connect(QuotaAdmin, session, warn=print_remark) as admin:
        try:
            removed = [name for name in changes if name not in quotas]
            unknown = admin.alter_quotas(
                user=user, client_id=client_id, ip=ip, quotas=quotas, unset=removed
            )
            for name in unknown:
                print_warning(f"raftlog: there is no quota {name!r}; the quotas are {QUOTAS}")
        except Refused as error:
            problem = error
    outcomes = [
        Outcome(f"{name} of {whose}", row(user, client_id, ip, name, value), problem)
        for name, value in changes.items()
    ]
    return report(session, outcomes, done=done)


def check_owner(user: str | None, client_id: str | None, ip: str | None) -> None:
    if ip is not None and (user is not None or client_id is not None):
        raise InvalidArgument("--ip excludes --user and --client-id")


def row(*values: str | float | None) -> dict[str, Any]:
    return dict(zip(COLUMNS, values, strict=True))
