"""Compares all tables of a sink with their sources.

The tables take each round together, so they share the wait for the sink's next commit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from typing import Final

from raftlog.base.codes import Code
from raftlog.base.text.display import counted
from raftlog.clients.admin.connected import connect
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument, NotFound
from raftlog.pipelines.job_state.status import UNKNOWN, read_status
from raftlog.pipelines.jobs.capture.addresses import url_of_stored
from raftlog.pipelines.jobs.capture.connections import address_of
from raftlog.pipelines.jobs.runtime.redaction import real_destination
from raftlog.pipelines.jobs.runtime.removal import has_job
from raftlog.pipelines.jobs.runtime.work import Destination
from raftlog.pipelines.jobs.sink.destinations import Tables, matching
from raftlog.pipelines.tables.client import TableClient

from .catching_up import catch_up
from .comparison import Comparison
from .results import TableResult
from .sources import PASSWORD_HINT, Source, Urls, find_sources
from .suspects import Suspects

# It gets the part that is done, from 0 to 1, and what is happening.
type OnProgress = Callable[[float, str], None]

ROUNDS_MAX: Final = 7  # A migration makes a table begin again.
FIRST_ROUND_SHARE: Final = 0.9
NO_CAPTURE: Final = "no capture of this cluster writes such a topic, or you may not read its state"


def verify_sink(
    brokers: Brokers, name: str, *, urls: Urls, on_progress: OnProgress
) -> list[TableResult]:
    """Compare the tables that the job `name` writes. Raises ClientError."""
    destination = _destination_of(brokers, name)
    if destination.format == "postgres":
        url = urls.by_job.get(name) or url_of_stored(
            destination.place, safeguards=destination.safeguards
        )
        destination = replace(destination, place=url)
    with ExitStack() as stack:
        client = stack.enter_context(connect(TableClient, brokers))
        stores = stack.enter_context(closing(Tables(destination)))
        suspects = stack.enter_context(closing(Suspects()))
        sources, problems = find_sources(brokers, urls)
        for source in sources:
            stack.callback(source.close)
        no_capture = "; ".join([NO_CAPTURE, *problems])
        source_of = {topic: source for source in sources for topic in source.tables}
        topics = sorted(stores.topics(client))
        if source_of.keys().isdisjoint(topics):
            raise ClientError(
                f"{destination.topics}: {no_capture}. The sink of a view can't be verified, "
                "but the view can: `raftlog jobs verify VIEW --file jobs.toml`"
            )

        _check_login(stores)
        tables = [
            Comparison(client, topic, stores=stores, source=source_of[topic], suspects=suspects)
            for topic in topics
            if topic in source_of
        ]
        _first_round(tables, on_progress)
        results = {table.topic: table.result for table in tables}
        results |= _recheck(brokers, client, tables, name, on_progress)
        missing = [
            result
            for source in dict.fromkeys(table.source for table in tables)
            for result in _without_topics(brokers, source)
            if matching(destination.topics, [result.topic])
        ]
    for topic in set(topics) - results.keys():
        results[topic] = TableResult(topic=topic, result="failed", reason=no_capture)
    return sorted([*results.values(), *missing], key=lambda result: result.topic)


def _check_login(stores: Tables) -> None:
    try:
        stores.log_in()
    except ClientError as error:
        problem = f"the copy {address_of(stores.destination.place)}: {error}"
        if "password" in str(error):
            problem += f". Put its password into PGPASSWORD or ~/.pgpass. {PASSWORD_HINT}"
        raise type(error)(problem) from None


def _without_topics(brokers: Brokers, source: Source) -> Iterator[TableResult]:
    """Yield the tables that the capture has refused, or has not found yet."""
    status = read_status(brokers, source.name)
    problems = [*status.warnings, status.last_error or ""]
    problems += [f"{each.table}: {each.reason}" for each in status.differences]
    for name, topic in source.tables_without_topics().items():
        said = [text.removeprefix(f"{name}: ") for text in problems if text.startswith(f"{name}: ")]
        reason = ": ".join([f"the capture {source.name} has not copied it", *said[:1]])
        yield TableResult(
            topic=topic, source=name, result="differs", reason=reason, is_missing=True
        )


def _destination_of(brokers: Brokers, name: str) -> Destination:
    if not has_job(brokers, name):
        raise NotFound(
            Code.UNKNOWN_TOPIC_OR_PARTITION,
            f"there is no job {name}; `raftlog jobs` lists the jobs, and the plain sink of a "
            "single topic is one only with --name",
        )
    status = read_status(brokers, name)
    if status.kind == UNKNOWN:
        raise ClientError(f"job {name}: {status.last_error}")
    if status.kind == "sql":
        raise InvalidArgument(
            f"the job {name} is a query; if it is a view, give its text with --file jobs.toml or "
            "--query, because a text from the cluster is never run in your database"
        )
    if status.kind != "sink":
        raise InvalidArgument(f"the job {name} is a {status.kind}; name a sink or a view")
    if status.destination is None:
        raise ClientError(f"the job {name} has not reported its tables; start it with this release")
    return real_destination(status.destination, job=name, target=status.target)


def _first_round(tables: Sequence[Comparison], on_progress: OnProgress) -> None:
    # Each row is read on both sides.
    estimates = [2 * table.source.estimated_rows(table.topic) + 1 for table in tables]
    total = sum(estimates)
    done = read = 0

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
    brokers: Brokers,
    client: TableClient,
    tables: Sequence[Comparison],
    sink: str,
    on_progress: OnProgress,
) -> dict[str, TableResult]:
    """Run the later rounds, and return the results of the tables that have needed one."""
    show = partial(on_progress, FIRST_ROUND_SHARE)
    results = {}
    for _ in range(ROUNDS_MAX - 1):
        tables = [table for table in tables if not table.is_done]
        behind = catch_up(
            brokers,
            client,
            tables,
            sink=sink,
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
