"""`raftlog capture`: copy the rows and changes of PostgreSQL tables into topics."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Annotated, Final, cast, get_args

import typer

from raftlog.base.extras import require
from raftlog.base.text.display import counted
from raftlog.base.text.passwords import without_login
from raftlog.clients.admin.queries.configs import value_of
from raftlog.clients.admin.queries.partitions import is_pattern
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.pairs import parse_pairs
from raftlog.clients.records.captured.values import Format
from raftlog.pipelines.jobs.capture.options import (
    NOT_IN_TOPICS,
    CaptureOptions,
    qualified,
    usual_topic,
)
from raftlog.pipelines.jobs.runtime.job_file import NAME
from raftlog.pipelines.jobs.runtime.work import (
    Decisions,
    OnReport,
    Task,
    Work,
    WorkReport,
    work_id_of,
)

from ..command import CommandSession, command
from ..exits import EXIT_INTERRUPTED, EXIT_OK
from ..options import option
from ..terminal.output import print_json, print_text
from ..work import Action, ReportPrinter, as_plain_command

PREFIX_CHARS_MAX: Final = 100  # A topic's name also needs room for the schema and the table.
URL_HELP: Final = (
    "The database, such as postgresql://cdc@db/shop. Put the password into PGPASSWORD or ~/.pgpass."
)
SET_UP_HELP: Final = (
    "Only print the SQL for a superuser: triggers that keep all migrations working."
)
REGISTRY_HELP: Final = (
    "The schema registry for Avro. Default: that of the client properties, or the cluster's own."
)
FOLLOW_HELP: Final = (
    "Let a capture of an earlier release do what new ones do: describe its tables, copy them "
    "again after migrations, and keep large values. It stays on."
)
ERASE_HELP: Final = (
    "Also empty the topics and copies of dropped tables, and send rows again to remove old "
    "values. It is off for a new capture, and later starts keep your choice."
)


def register(app: typer.Typer) -> None:
    command(
        app,
        "capture",
        "capture postgresql://cdc@db/shop public.orders public.customers",
        "capture postgresql://cdc@db/shop 'public.*' --exclude-column public.users.password",
        "capture postgresql://cdc@db/shop orders --format avro --until-end",
    )(as_plain_command(capture))


def capture(
    session: CommandSession,
    url: Annotated[str, typer.Argument(metavar="URL", help=URL_HELP)],
    tables: Annotated[
        list[str],
        typer.Argument(
            metavar="TABLE...", help="Tables such as public.orders, or patterns such as 'public.*'."
        ),
    ],
    prefix: Annotated[
        str | None,
        option("--prefix", "TEXT", "The first part of each topic. Default: the database's name."),
    ] = None,
    name: Annotated[
        str | None,
        option("--name", "NAME", "Names its position, its slot and its job. Default: the prefix."),
    ] = None,
    excluded_tables: Annotated[
        list[str] | None,
        option("--exclude", "TABLE", "Leave this table out of the patterns. Can be repeated."),
    ] = None,
    excluded: Annotated[
        list[str] | None,
        option("--exclude-column", "TABLE.COLUMN", "Leave this column out. Can be repeated."),
    ] = None,
    format: Annotated[str, option("--format", "FORMAT", "json or avro.")] = "json",
    registry: Annotated[str | None, option("--registry", "URL", REGISTRY_HELP)] = None,
    partitions: Annotated[
        int | None,
        typer.Option("--partitions", min=1, metavar="N", help="The partitions of each new topic."),
    ] = None,
    topic_config: Annotated[
        list[str] | None,
        option("--topic-config", "NAME=VALUE", "A config of each new topic. Can be repeated."),
    ] = None,
    until_end: Annotated[
        bool, option("--until-end", None, "End when all that is committed now is in the topics.")
    ] = False,
    accept_loss: Annotated[
        bool, option("--accept-loss", None, "After a loss, copy the affected tables again.")
    ] = False,
    follow_migrations: Annotated[bool, option("--follow-migrations", None, FOLLOW_HELP)] = False,
    erase: Annotated[bool | None, option("--erase/--no-erase", None, ERASE_HELP)] = None,
    print_set_up: Annotated[bool, option("--print-set-up", None, SET_UP_HELP)] = False,
) -> Task | Action:
    """Copy all rows of PostgreSQL tables into topics, and then every change, exactly once.

    The events have Debezium's format, and the topics are named PREFIX.SCHEMA.TABLE. It runs until
    it is stopped, unless --until-end is given, and the next start continues there.

    It creates a replication slot, which retains WAL in the database until `raftlog jobs remove`.
    `raftlog docs capture` has the details.
    """
    require("raftlog capture", extra="postgres")
    if format not in get_args(Format):
        raise InvalidArgument(f"--format must be json or avro, not {format!r}")
    if registry is not None and format != "avro":
        raise InvalidArgument("--registry needs --format avro")
    if any("://" in table for table in tables):
        raise InvalidArgument("give one URL, and then the tables")
    prefix = _checked_prefix(prefix, url)
    if name is not None and not NAME.fullmatch(name):
        raise InvalidArgument(f"--name may have only letters, digits, `.`, `_` and `-`: {name!r}")
    configs = parse_pairs(topic_config, "--topic-config")
    options = CaptureOptions(
        url=url,
        name=name or prefix,
        prefix=prefix,
        tables=tuple(map(qualified, tables)),
        excluded_tables=tuple(map(qualified, excluded_tables or ())),
        excluded=tuple(_column_of(each) for each in excluded or ()),
        format=cast(Format, format),
        registry=registry,
        partition_count=partitions,
        topic_configs={key: value_of(key, text) for key, text in configs.items()},
        until_end=until_end,
        accepts_loss=accept_loss,
        follows_migrations=follow_migrations,
        erases=erase,
    )
    for table in options.tables:
        if not is_pattern(table) and not options.wants(table):
            raise InvalidArgument(f"{table} is both named and excluded")
    if print_set_up:
        return partial(_print_set_up, session, options)

    def open_with(decisions: Decisions) -> nullcontext[Work]:
        decided = replace(options, decisions=decisions)
        return nullcontext(partial(_copy, session, decided))

    check = partial(_check, session, options)
    return Task(
        session,
        open=lambda: open_with(Decisions()),
        open_with=open_with,
        check=check,
        name=options.name,
        work_id=work_id_of(without_login(url), options.name),
        origin=without_login(url),
        targets=tuple(
            f"{prefix}.{table}" if is_pattern(table) else usual_topic(prefix, table)
            for table in options.tables
        ),
        fails_if_different=False,
        measure=lambda _complete_ms: _measure(session, options),
    )


def _measure(session: CommandSession, options: CaptureOptions) -> WorkReport:
    from raftlog.pipelines.jobs.capture.checks import measure_slot

    return measure_slot(session, options)


def _checked_prefix(given: str | None, url: str) -> str:
    from raftlog.pipelines.jobs.capture.connections import parse_url

    database = parse_url(url).get("dbname")
    if given is None and not database:
        raise InvalidArgument("the URL names no database; add its name, or give --prefix")
    prefix = NOT_IN_TOPICS.sub("_", database or "") if given is None else given
    if not NAME.fullmatch(prefix) or len(prefix) > PREFIX_CHARS_MAX:
        raise InvalidArgument(
            f"{prefix!r} can't begin the name of a topic; give a --prefix of up to "
            f"{PREFIX_CHARS_MAX} letters, digits, `.`, `_` and `-` that begins with a letter"
        )
    return prefix


def _column_of(typed: str) -> str:
    if "." not in typed:
        raise InvalidArgument(f"--exclude-column needs TABLE.COLUMN, not {typed!r}")
    # `*.password` means all tables, and not only those of the default schema.
    return typed if typed.startswith("*.") else qualified(typed, dot_count=2)


def _print_set_up(session: CommandSession, options: CaptureOptions) -> int:
    from raftlog.pipelines.jobs.capture.set_up import set_up_sql

    text = set_up_sql(options)
    if session.as_json:
        print_json({"sql": text})
    else:
        for line in text.splitlines():
            print_text(line)
    return EXIT_OK


def _check(session: CommandSession, options: CaptureOptions) -> list[str]:
    from raftlog.pipelines.jobs.capture.checks import check_capture

    return check_capture(session, options)


def _copy(
    session: CommandSession,
    options: CaptureOptions,
    is_stopped: Callable[[], bool],
    report: OnReport,
) -> int:
    from raftlog.pipelines.jobs.capture.capture import Capture

    printer = ReportPrinter("capture", report)
    is_done = Capture(session, options, say=printer.say).run(is_stopped, printer.show)
    if session.as_json:
        print_json({"records": printer.copied_count, "complete": is_done})
    else:
        print_text(f"copied {counted(printer.copied_count, 'record')}")
    return EXIT_INTERRUPTED if options.until_end and not is_done else EXIT_OK
