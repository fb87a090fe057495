"""Chooses a unique NOT NULL index as the key of a table that has no other.

That needs REPLICA IDENTITY FULL, with which PostgreSQL sends the old values of all columns.
A topic keeps its key for as long as an index has those columns. A topic that began without a key
gets none from an index, because its consumers would get a `t` and other keys unasked.
"""

from __future__ import annotations

from raftlog.base.ids import TopicName
from raftlog.clients.connection.session import Session
from raftlog.clients.records.delivery_problems import why_key_needed

from .catalog import Table
from .database import Survey
from .hidden_columns import remembered
from .options import CaptureOptions
from .state import State, TableState


def with_index_keys(survey: Survey, options: CaptureOptions, state: State) -> Survey:
    tables = {name: _with_key(table, options, state) for name, table in survey.tables.items()}
    return survey._replace(tables=tables)


def _with_key(table: Table, options: CaptureOptions, state: State) -> Table:
    if not table.index_keys:
        return table
    known = state.tables.get(table.name)
    hidden = set(remembered(state, table.root.oid, table.shape))
    if known is not None:
        kept = table.with_index_key(known.key)
        is_usable = bool(kept.root.key) and not has_excluded_key(known, options)
        if is_usable or not known.may_use_index:
            return kept
        hidden.update(known.hidden)
    for index in table.index_keys:
        if not any(each in hidden or options.excludes(table.name, each) for each in index.columns):
            return table.with_index_key(index.columns)
    return table


def has_excluded_key(known: TableState, options: CaptureOptions) -> bool:
    """True if the user now leaves out a column of the key that the capture chose."""
    return known.may_use_index and any(options.excludes(known.name, each) for each in known.key)


def may_use_index(table: Table, known: TableState | None) -> bool:
    """True if the table has an index as its key, or had one before it lost its key."""
    if table.root.key:
        return bool(table.index_keys)
    return known is not None and known.may_use_index


def unknown_table(session: Session, table: Table, topic: TopicName) -> TableState:
    """Return the state of a table whose topic is older than the state. Raises ClientError."""
    had_key = bool(table.index_keys and why_key_needed(session, topic))
    return TableState(table.schema, table.table, topic, may_use_index=had_key)
