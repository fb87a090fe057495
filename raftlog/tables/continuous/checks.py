"""Finds what would keep a continuous query from working, without changing anything."""

from __future__ import annotations

from contextlib import closing

from raftlog.client.errors import NotAuthorized
from raftlog.client.lookups import TRANSACTION
from raftlog.jobs.rights import may_use_topic

from ..client import TableClient
from ..scan import Scanner
from .options import Options, errors_topic_of, group_of
from .query import Query
from .source import Source, choose_types
from .steps import Signals
from .target import Target


def problems_of(client: TableClient, options: Options) -> list[str]:
    """Return the missing rights. Raises ClientError for all that a start would refuse."""
    assert options.target is not None
    problems = [
        f"it needs {operation} on the topic {topic}"
        for topic in (options.target, errors_topic_of(options.target))
        for operation in ("READ", "WRITE")
        if not may_use_topic(client.brokers, topic, operation)
    ]
    try:
        client.brokers.coordinator(group_of(options.target), TRANSACTION)
    except NotAuthorized:
        problems.append(f"it needs WRITE on the transactional id {group_of(options.target)}")
    if problems:
        return problems

    signals = Signals(lambda _text: None)
    with closing(Query(options, client.topic_names(), warn=signals.warn)) as query:
        topic = client.find(query.topic)
        position = Target(client, options, signals, signals.warn).start(topic, query.fingerprint)
        with closing(Scanner(client.session(), topic, signals)) as scanner:
            types = position.facts.types if position else None
            types = types or choose_types(client, scanner, topic, query, options, signals.warn)
        if types is not None:
            Source(client, topic, query, options, types)
    return []
