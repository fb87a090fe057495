"""Compares all tables of a sink with their sources.

The tables take each round together, so they share the wait for the sink's next commit.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from typing import Final, TypeAlias

from raftlog.admin.connected import connect
from raftlog.client.brokers import Brokers
from raftlog.jobs.removal import is_running
from raftlog.text.display import counted

from ..client import TableClient
from ..sinks.store import Store
from .catching_up import catch_up
from .comparison import Comparison
from .results import TableResult
from .sources import find_sources
from .suspects import Suspects

# It gets the part that is done, from 0 to 1, and what is happening.
OnProgress: TypeAlias = Callable[[float, str], None]

ROUNDS_MAX: Final = 7  # A migration makes a table begin again.
FIRST_ROUND_SHARE: Final = 0.9


def verify_copies(
    brokers: Brokers,
    stores: Mapping[str, Store],
    *,
    sink: str,
    source_url: str | None,
    on_progress: OnProgress,
) -> list[TableResult]:
    """Compare the copy of each topic that the job `sink` writes. Raises ClientError."""
    with ExitStack() as stack:
        client = stack.enter_context(connect(TableClient, brokers))
        suspects = stack.enter_context(closing(Suspects()))
        sources = {
            topic: source
            for source in find_sources(brokers, source_url)
            for topic, known in stack.enter_context(closing(source)).tables.items()
        }
        tables = [
            Comparison(client, topic, store=store, source=sources[topic], suspects=suspects)
            for topic, store in stores.items()
            if topic in sources
        ]
        _first_round(tables, on_progress)
        results = {table.topic: table.result for table in tables}
        results |= _recheck(client, tables, sink, partial(is_running, brokers), on_progress)
    reason = "no capture of this cluster writes its topic, or you may not read the capture's state"
    return [
        results.get(topic)
        or TableResult(topic=topic, copy=store.place, result="failed", reason=reason)
        for topic, store in stores.items()
    ]


def _first_round(tables: Sequence[Comparison], on_progress: OnProgress) -> None:
    # Each row is read on both sides.
    estimates = [2 * table.source.estimated_rows(table.topic) + 1 for table in tables]
    total = sum(estimates)
    done = 0

    def on_rows(count: int) -> None:
        nonlocal read
        read += count
        part = (done + min(read, estimate)) / total
        on_progress(FIRST_ROUND_SHARE * part, f"comparing {table.result.source}")

    for table, estimate in zip(tables, estimates, strict=True):
        read = 0
        on_rows(0)
        table.run_round(on_rows)
        done += estimate


def _recheck(
    client: TableClient,
    tables: Sequence[Comparison],
    sink: str,
    is_running: Callable[[str], bool],
    on_progress: OnProgress,
) -> dict[str, TableResult]:
    """Run the later rounds, and return the results of the tables that have needed one."""
    show = partial(on_progress, FIRST_ROUND_SHARE)
    results = {}
    for _ in range(ROUNDS_MAX - 1):
        tables = [table for table in tables if not table.is_done]
        behind = catch_up(
            client,
            tables,
            sink=sink,
            is_running=is_running,
            on_wait=lambda job: show(f"waiting for the job {job} to catch up"),
        )
        show(f"checking the differences of {counted(len(tables), 'table')} again")
        for table in tables:
            table.run_round(lambda _count: None)
            result = table.result
            if table.topic in behind and result.result in ("differs", "undecided"):
                table.is_done = True
                lag = f"the copy may only be behind, because {behind[table.topic]}"
                result = replace(result, reason="; ".join(filter(None, (result.reason, lag))))
            results[table.topic] = result
    return results
