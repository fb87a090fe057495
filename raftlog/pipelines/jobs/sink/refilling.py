"""Sets the tables of a topic aside, so that its sink fills new ones. This is `jobs refill`."""

from __future__ import annotations

import time
from contextlib import closing

from raftlog.clients.connection.errors import ClientError, InvalidArgument, Unreachable
from raftlog.pipelines.jobs.runtime.work import Destination

from .destinations import Tables, matching, table_name
from .stores.layout import Layout
from .stores.store import ERRORS_SUFFIX, OTHER_ERRORS_SUFFIX, State, Store


def set_aside(destination: Destination, topic: str) -> list[str]:
    """Return a sentence for each table that was renamed. Raises ClientError.

    The topic comes from a request. So it only chooses among the tables that the file names.
    """
    with closing(Tables(destination)) as tables:
        own = matching(destination.topics, [topic]) if tables.is_pattern else [destination.topics]
        if topic not in own:
            raise InvalidArgument(f"the sink copies {destination.topics}, and not {topic}")
        main = _store_of(tables, topic)
        state = _state_of(main)
        if state is not None and state.topic_name not in (None, topic):
            raise InvalidArgument(
                f"{main.place} has the records of the topic {state.topic_name}, so it stays; name "
                "another table in the job's file, and run `raftlog jobs reload`"
            )
        others = (main.for_errors(each) for each in (ERRORS_SUFFIX, OTHER_ERRORS_SUFFIX))
        errors = [each for each in others if not _is_of_other_topic(each)]
        suffix = time.strftime("_old_%Y%m%d_%H%M%S", time.gmtime())
        # The main table goes first, because it may refuse. After a crash in between, the sink
        # stops at the bad records of an earlier table, and the command can be repeated.
        places = [(each.place, each.set_aside(suffix)) for each in (main, *errors)]
    return [f"{old} is kept as {new}" for old, new in places if new is not None]


def _store_of(tables: Tables, topic: str) -> Store:
    """A pattern finds a table by reading it. One that is unreadable has the usual name."""
    try:
        return tables.store_of(topic)
    except Unreachable:
        raise
    except ClientError:
        if not tables.is_pattern:
            raise
        return tables.named(table_name(tables.destination.topics, topic))


def _state_of(store: Store) -> State | None:
    """Return None also if the table is unreadable, which may be the reason for the request."""
    try:
        store.load("")
    except Unreachable:
        raise
    except ClientError:
        return None
    return store.state


def _is_of_other_topic(errors: Store) -> bool:
    state = _state_of(errors)
    return state is not None and state.layout != Layout()
