"""Continues a capture after `pg_upgrade`, which keeps slots from PostgreSQL 17 on.

`pg_upgrade` refuses a slot that has unconfirmed changes, and creates the slot in the new server
before any application can write there. So no change is missing between the two slots. It creates
a new catalog. Tables keep their OIDs and files, but a publication gets a new OID, and each row of
the catalog gets a later transaction id.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from .catalog import GENERATED_VERSION, Table
from .database import Database
from .state import Position, State, TableState
from .visibility import XID_COUNT

KEEPS_SLOTS_VERSION: Final = 170000


def continue_after_upgrade(state: State, database: Database, say: Callable[[str], object]) -> None:
    """Move the state to the new server, if that is an upgrade of the captured one.

    Raises ClientError and psycopg.Error.
    """
    identity = state.identity
    if identity is None or identity.server_version < KEEPS_SLOTS_VERSION or not state.position.lsn:
        return
    history = database.history()
    slot = database.slot()
    if history.system_id == identity.system_id or slot is None or slot.active_pid is not None:
        return
    if slot.confirmed_lsn <= state.position.lsn or state.position.change_count is not None:
        return
    survey = database.survey(state.tables)
    kept = [
        (known, table)
        for name, known in state.tables.items()
        if known.is_followed and (table := survey.tables.get(name)) and table.root.oid == known.oid
    ]
    last = state.position.last
    last_xid = identity.publication_xmin if last is None else last.xid
    if survey.publication is None or not any(_is_upgraded(*each, last_xid) for each in kept):
        return

    if not survey.publication.has_all_changes and database.version >= GENERATED_VERSION:
        database.publish_generated_columns()
    publication = database.publication()
    assert publication is not None
    state.identity = replace(
        identity,
        system_id=history.system_id,
        timelines=history.timelines,
        publication_oid=publication.oid,
        publication_xmin=publication.xmin,
        publication_owner_oid=publication.owner_oid,
    )
    state.position = Position(slot.confirmed_lsn, first_lsn=slot.confirmed_lsn)
    for known, table in kept:
        links = {oid: table.shape.links.get(oid, xid) for oid, xid in known.shape.links.items()}
        state.change_table(
            known.name,
            membership_oid=table.membership_oid or 0,
            shape=replace(known.shape, links=links, schema_xid=table.shape.schema_xid),
        )
    say("pg_upgrade has kept the slot, so the capture continues on the new server")


def _is_upgraded(known: TableState, table: Table, last_xid: int) -> bool:
    """Another server that was set up by the same script can have the same OIDs, but older rows."""
    return table.shape.files == known.shape.files and all(
        0 < (column.xmin - last_xid) % XID_COUNT < XID_COUNT // 2
        and column != known.shape.columns.get(number)
        for number, column in table.shape.columns.items()
    )
