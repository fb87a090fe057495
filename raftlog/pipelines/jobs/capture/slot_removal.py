"""Drops the slot and the publication of a capture, for `raftlog jobs remove`."""

from __future__ import annotations

from contextlib import closing
from typing import Final

from psycopg import errors

from raftlog.base.text.pasting import to_paste
from raftlog.clients.connection.errors import ClientError

from .connections import Connection, connect, database_errors
from .copy_stream import CopyStream
from .database import application_of, read_slot, wait_until
from .options import slot_of
from .state import Identity

APPLICATION: Final = "raftlog jobs remove"
TRIGGER_QUERY: Final = "SELECT FROM pg_catalog.pg_event_trigger WHERE evtname = %s"
LOCK_WAIT_S_MAX: Final = 30  # An open transaction may have locked the publication.
CLOSE_S_MAX: Final = 2.0  # The server needs a moment to end the sessions of a capture that ended.


def drop_slot(name: str, identity: Identity, url: str) -> list[str]:
    """Return notes for the user. Raises ClientError, also if the capture still runs."""
    slot = slot_of(name)
    with database_errors(), closing(connect(url, application=APPLICATION)) as connection:
        _check_server(url, identity)
        wait_until(lambda: not _is_running(connection, identity), CLOSE_S_MAX)
        if _is_running(connection, identity):
            raise ClientError(f"the capture {name} still runs; stop it first")
        connection.execute(f"SET lock_timeout = '{LOCK_WAIT_S_MAX}s'")
        notes = []
        if (found := read_slot(connection, slot)) is not None:
            # Any database can drop the slot, but only its own has the publication.
            if found.database != connection.info.dbname:
                raise ClientError(f"the slot {slot} belongs to the database {found.database}")
            connection.execute("SELECT pg_catalog.pg_drop_replication_slot(%s)", [slot])
            notes.append(f"dropped the replication slot {slot}")
        try:
            connection.execute(f"DROP PUBLICATION IF EXISTS {slot}")
        except errors.InsufficientPrivilege:
            drop = to_paste(f"DROP PUBLICATION {slot}")
            notes.append(f"the publication stays; as its owner, run{drop}")
        if connection.execute(TRIGGER_QUERY, [slot]).rowcount:
            drop = to_paste(f"DROP SCHEMA {slot} CASCADE")
            notes.append(f"the event triggers stay; as their owner, run{drop}")
        return notes


def _check_server(url: str, identity: Identity) -> None:
    """Raise ClientError for another server. Its slot of this name may serve another cluster."""
    with closing(connect(url, application=APPLICATION, replication="database")) as connection:
        system_id, *_ = CopyStream(connection).run("IDENTIFY_SYSTEM", lambda: None)
    if system_id != identity.system_id:
        raise ClientError("this is not the server that was captured")


def _is_running(connection: Connection, identity: Identity) -> bool:
    query = "SELECT FROM pg_catalog.pg_stat_activity WHERE application_name = %s"
    return connection.execute(query, [application_of(identity.capture_id)]).rowcount > 0
