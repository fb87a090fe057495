"""`raftlog.work` and `raftlog.awork`."""

from __future__ import annotations

import asyncio
import inspect
import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from raftlog.clients.admin.arguments import Names, names_of, one_name, whole_number
from raftlog.clients.admin.checked_calls import seconds_of
from raftlog.clients.connection.brokers import is_retriable
from raftlog.clients.connection.default_cluster import cluster_of_call, servers_of_test
from raftlog.clients.connection.errors import ClientError, InvalidArgument, Transient
from raftlog.clients.connection.session import TIMEOUT_S_DEFAULT
from raftlog.clients.records.batch_fetcher.leaders import PASSING_CODES, SEARCH_PAUSE_S_MAX
from raftlog.clients.records.record import JobRecord
from raftlog.clients.records.share_groups.share_membership import GroupGone

from . import logger
from .caller import Caller
from .decoding import Decoding
from .group_setup import GroupSetup
from .handlers import TIME_LIMIT_S, Handlers
from .lasting_errors import LastingErrors
from .ordered.group import OrderedGroup
from .ordered.worker import OrderedWorker
from .stopping import stop_requests
from .worker import Worker

THREADS_MAX: Final = 1000


def work(
    topic: Names,
    handler: Callable[[JobRecord], object],
    *,
    group: str,
    ordered: bool = False,
    threads: int = 1,
    time_limit_s: float = TIME_LIMIT_S,
    value_type: Any = None,
    hold_invalid: bool = False,
    registry: str | None = None,
    until_empty: bool = False,
    stop: threading.Event | None = None,
    bootstrap_servers: str | Iterable[str] | None = None,
    client_config: str | os.PathLike[str] | Mapping[str, str | int | bool] | None = None,
    timeout_s: float = TIMEOUT_S_DEFAULT,
) -> None:
    """Call `handler` with each record of a topic, as one worker of a group.

    If the handler returns, the job is done. If it raises, the job comes again later, and is a dead
    letter after the last attempt. If it raises `Reject`, the job is a dead letter at once. If it
    raises `Retry`, the job waits for the given time. After a crash or a failover, a job may run
    twice.

    Unless the group has its own settings, it starts at the first record, leaves out aborted
    transactions, tries a job ten times in about seven minutes, and writes dead letters to the topic
    `dlq.GROUP`, which this call creates.

    The call waits for a cluster that is down, and for a topic that does not exist. It returns after
    SIGTERM, Ctrl-C or `stop`, when the running jobs have ended. Its logger is `raftlog.work`.

    Args:
        topic: One or more names.
        handler: A function or an `async def` function that takes the record. It never runs in the
            thread that has called `work`. Each call starts with empty context variables.
        group: The name of the group. Its workers share the jobs.
        ordered: Run the records of each partition one after the other, in a consumer group instead
            of a share group. A record that fails holds up its partition until it succeeds or is
            rejected. Up to `threads` partitions run side by side.
        threads: How many jobs run at a time, from 1 to 1,000. This also applies to coroutines.
        time_limit_s: A coroutine that runs this long is cancelled, and has failed. A function can't
            be stopped, so another thread takes its place. Its result still counts for as long
            again, and for at least 10 s.
        value_type: Decode the JSON of each value into the record's `data`, as `dict`, a dataclass,
            a pydantic model or another type that msgspec knows. `str` takes any UTF-8 text. A job
            that does not fit is rejected, unless `hold_invalid` is set.
        hold_invalid: With `ordered`, a well-formed record that does not fit `value_type` is not
            rejected. It holds up its partition until a newer worker reads it, or you skip it.
        registry: As for `Admin.consume`. The record's `data` has the decoded value.
        until_empty: Return when each job is done or a dead letter, so also wait for retries. A
            topic that does not exist is empty. A worker may leave the jobs that are due more than a
            minute after the call began.
        stop: Set this event to stop the worker. SIGTERM and Ctrl-C set it too, so a long job can
            watch it. Signals reach only a worker in the main thread.
        bootstrap_servers: As for `Admin`. Without it, the cluster is found as the commands find it.
        client_config: As for `Admin`.
        timeout_s: As for `Admin`.

    Raises:
        InvalidArgument: An argument is not valid.
        NotAuthorized: The user may not read the topic or the group, or may not set up the group.
        ClientError: The login fails, the cluster has no share groups, or the group is of another
            type.
    """
    _work(
        topic,
        handler,
        group=group,
        ordered=ordered,
        threads=threads,
        time_limit_s=time_limit_s,
        value_type=value_type,
        hold_invalid=hold_invalid,
        registry=registry,
        until_empty=until_empty,
        stop=stop,
        bootstrap_servers=bootstrap_servers,
        client_config=client_config,
        timeout_s=timeout_s,
    )


async def awork(
    topic: Names,
    handler: Callable[[JobRecord], object],
    *,
    group: str,
    ordered: bool = False,
    threads: int = 1,
    time_limit_s: float = TIME_LIMIT_S,
    value_type: Any = None,
    hold_invalid: bool = False,
    registry: str | None = None,
    until_empty: bool = False,
    stop: asyncio.Event | threading.Event | None = None,
    bootstrap_servers: str | Iterable[str] | None = None,
    client_config: str | os.PathLike[str] | Mapping[str, str | int | bool] | None = None,
    timeout_s: float = TIMEOUT_S_DEFAULT,
) -> None:
    """Do what `work` does, inside an asyncio program. The arguments and errors are the same.

    An `async def` handler runs in the caller's event loop, so it can use the program's connections.
    Up to `threads` jobs run at a time, as tasks. A plain function runs in a thread. Each call
    starts with a copy of the caller's context variables.

    To stop the worker, cancel the call or set `stop`. The running jobs are not cancelled: the call
    waits for them, and only then raises CancelledError or returns. It does not handle signals.
    """
    caller = Caller()
    worker = partial(
        _work,
        topic,
        handler,
        group=group,
        ordered=ordered,
        threads=threads,
        time_limit_s=time_limit_s,
        value_type=value_type,
        hold_invalid=hold_invalid,
        registry=registry,
        until_empty=until_empty,
        stop=stop,
        bootstrap_servers=bootstrap_servers,
        client_config=client_config,
        timeout_s=timeout_s,
        caller=caller,
    )
    await caller.wait_for(worker)


def _work(
    topic: Names,
    handler: Callable[[JobRecord], object],
    *,
    group: str,
    ordered: bool,
    threads: int,
    time_limit_s: float,
    value_type: Any,
    hold_invalid: bool,
    registry: str | None,
    until_empty: bool,
    stop: asyncio.Event | threading.Event | None,
    bootstrap_servers: str | Iterable[str] | None,
    client_config: str | os.PathLike[str] | Mapping[str, str | int | bool] | None,
    timeout_s: float,
    caller: Caller | None = None,
) -> None:
    topics = names_of(topic, "topic")
    if not topics or not one_name(group, "group").strip():
        raise InvalidArgument("name a group and at least one topic")
    _check_handler(handler)
    threads = whole_number(threads, "threads", minimum=1)
    if threads > THREADS_MAX:
        raise InvalidArgument(f"threads must be at most {THREADS_MAX:,}, not {threads:,}")
    limit_s = seconds_of(time_limit_s, "time_limit_s", minimum=0.001, maximum=1_000_000)
    if stop is not None and not hasattr(stop, "is_set"):
        raise InvalidArgument(f"stop must be a threading.Event, not {type(stop).__name__}")
    if hold_invalid and not ordered:
        raise InvalidArgument("hold_invalid needs ordered=True: a queue has no order to keep")
    decoding = Decoding(
        value_type,
        None if registry is None else one_name(registry, "registry"),
        hold_invalid=hold_invalid,
    )
    servers, config = cluster_of_call(bootstrap_servers, client_config)
    setup_type = OrderedGroup if ordered else GroupSetup
    setup = setup_type(servers, client_config=config, timeout_s=timeout_s)
    # The event loop outlives each worker, because coroutines keep their connections in it.
    handlers = Handlers(
        handler,
        decoding.record,
        threads=threads,
        time_limit_s=limit_s,
        grace_s=math.inf if ordered else None,
        group=group,
        caller=caller,
        decoding_blocks=registry is not None,
    )
    lasting_errors = LastingErrors()
    if until_empty and servers == servers_of_test():
        handlers.on_error = lasting_errors.note

    def join() -> Worker | OrderedWorker:
        queue = replace(setup.prepare(group, topics), must_end=until_empty)

        def is_done() -> bool:
            return until_empty and setup.is_empty(queue)

        if isinstance(setup, OrderedGroup):
            return OrderedWorker(setup, queue, handlers, is_done=is_done)
        lasting_errors.attempts_max = queue.attempts_max
        return Worker(
            setup.session(),
            queue,
            handlers,
            is_done=is_done,
            unfinished=partial(setup.unfinished, queue),
        )

    with closing(handlers), stop_requests(stop) as stops:

        def should_stop() -> bool:
            return (
                stops.is_requested()
                or (caller is not None and caller.wants_stop)
                or (ordered and lasting_errors.first is not None)
            )

        while not should_stop():
            try:
                with setup, decoding.connected(setup.session(), topics):
                    join().run(should_stop, stops.is_intended)
                break
            except ClientError as error:
                may_pass = isinstance(error, GroupGone | Transient)
                if not may_pass and not is_retriable(error, PASSING_CODES):
                    raise
                logger.warning("waiting for the cluster: %s", error)
                time.sleep(SEARCH_PAUSE_S_MAX)
    if lasting_errors.first is not None:
        raise lasting_errors.first


def _check_handler(handler: Callable[..., object]) -> None:
    """Refuse a handler with which every job would fail, or count as done without a run."""
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise InvalidArgument("handler must not be a generator: calling it would run nothing")
    try:
        with suppress(ValueError):  # Some built-in functions have no signature.
            inspect.signature(handler, follow_wrapped=False).bind(None)
    except TypeError as error:
        raise InvalidArgument(f"handler must be a function that takes a record: {error}") from None
