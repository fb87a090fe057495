"""`raftlog consume`: print records."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Final

import typer

from raftlog.clients.admin.queries.offsets import OFFSET_MAX
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.consuming import COMMAND, OFFSET_MIN, ConsumeOptions, Consumption
from raftlog.clients.records.librdkafka_producer.ignored_properties import warn_for_reader
from raftlog.clients.records.record_reader.reader import (
    ISOLATIONS,
    READ_COMMITTED,
    Reader,
)
from raftlog.clients.records.share_groups.share_reader import ACCEPT, REJECT, RELEASE, ShareReader
from raftlog.clients.records.text.csv_output import CellGuard
from raftlog.clients.records.text.output_formats import Format
from raftlog.clients.records.text.record_types import Consumed

from ...command import CommandSession, command
from ...completion import complete_group
from ...hints import refuse_format_as_topic
from ...options import TopicArguments
from ...terminal.output import print_error, print_text
from ...terminal.readers import only_printing
from .printer import Printer, leave, writer
from .registry_option import RegistryOption, open_registry
from .table_options import ExactTextOption
from .table_output import save_topic

OFFSET_WORDS: Final = {"start": 0, "beginning": 0, "end": OFFSET_MAX}  # As in rpk and kcat.
TAIL_MAX: Final = 100_000  # Records that --tail holds in memory.


def register(app: typer.Typer) -> None:
    command(
        app,
        "consume",
        "consume orders --follow",
        "consume orders --from -10m --where customer.id=7 --pretty",
        "consume orders --tail 5 --format '%D %k: %v\\n'",
        "consume orders --format csv",
        "consume orders --output orders.parquet",
        "consume orders --group billing",
        "consume orders payments 'log*' --format '%t %v\\n'",
        "consume orders --where 'amount>400' --where status!=paid",
        "consume orders --registry http://localhost:8081",
    )(consume)


def consume(
    session: CommandSession,
    topics: TopicArguments,
    from_beginning: Annotated[
        bool,
        typer.Option(
            "--from-beginning",
            help=(
                "Start at the first record. With --group: "
                "only if the group has no committed offset."
            ),
        ),
    ] = False,
    since: Annotated[
        str | None,
        typer.Option(
            "--from",
            "-t",
            metavar="WHEN",
            help=(
                "Only records with this timestamp or a later one, "
                "such as 2026-01-31T12:00, -10m or yesterday."
            ),
        ),
    ] = None,
    until: Annotated[
        str | None,
        typer.Option(
            "--until", metavar="WHEN", help="Only records with a timestamp before this time."
        ),
    ] = None,
    offset: Annotated[
        str | None,
        typer.Option(
            "--offset",
            "-o",
            metavar="N",
            help=(
                "Start at this offset in each partition; -5 means the last five. Also: start, end."
            ),
        ),
    ] = None,
    tail: Annotated[
        int | None,
        typer.Option(
            "--tail",
            min=1,
            max=TAIL_MAX,
            help="Only the newest records of all topics together, by time.",
        ),
    ] = None,
    partition: Annotated[
        list[int] | None,
        typer.Option("--partition", "-p", min=0, help="Only this partition. Can be repeated."),
    ] = None,
    key: Annotated[
        str | None,
        typer.Option(
            "--key",
            "-k",
            help=r"Only records with this key, or with one that is shown so, such as a\tb.",
        ),
    ] = None,
    grep: Annotated[
        str | None,
        typer.Option(
            "--grep",
            metavar="REGEX",
            help="Only records whose value matches this regular expression.",
        ),
    ] = None,
    where: Annotated[
        list[str] | None,
        typer.Option(
            "--where",
            metavar="CONDITION",
            help=(
                "Only records whose JSON value has such a field: user.id=7, status!=paid, "
                "'amount>400'; also >=, < and <=. Join conditions with 'and' or 'or', and put a "
                "value with such a word in quotes. Can be repeated."
            ),
        ),
    ] = None,
    group: Annotated[
        str | None,
        typer.Option(
            "--group",
            "-g",
            help=(
                "Join this consumer group, and commit the records that were read, "
                "also those that a filter leaves out."
            ),
            autocompletion=complete_group,
        ),
    ] = None,
    share_group: Annotated[
        str | None,
        typer.Option(
            "--share-group",
            "-G",
            help=(
                "Join this share group, whose members share the records of all partitions. "
                "Ends when no record has come for --timeout seconds."
            ),
            autocompletion=complete_group,
        ),
    ] = None,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Join the group also if an application is running in it, and take its records.",
        ),
    ] = False,
    accept: Annotated[
        bool,
        typer.Option(
            "--accept", help="With --share-group: printed records are done. This is the default."
        ),
    ] = False,
    release: Annotated[
        bool,
        typer.Option(
            "--release",
            help="With --share-group: printed records are delivered again, to any member.",
        ),
    ] = False,
    reject: Annotated[
        bool,
        typer.Option(
            "--reject", help="With --share-group: printed records are never delivered again."
        ),
    ] = False,
    isolation: Annotated[
        str | None,
        typer.Option(
            "--isolation",
            help=(
                "read-uncommitted also prints the records of open and aborted transactions. "
                "Default: read-committed."
            ),
        ),
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Wait for new records until Ctrl-C.")
    ] = False,
    count: Annotated[
        int | None, typer.Option("--count", "-n", min=1, help="Stop after this number of records.")
    ] = None,
    form: Annotated[
        str | None,
        typer.Option(
            "--format",
            help=r"How to print a record: csv, json, or a text with %k key, %v value, "
            r"%J value as indented JSON, %o offset, %p partition, "
            r"%t topic, %T time in ms, %D time as a date, %h headers, \n, \t.",
        ),
    ] = None,
    pretty: Annotated[
        bool,
        typer.Option("--pretty", help="Print JSON values indented, and in colour on a terminal."),
    ] = False,
    exact_text: ExactTextOption = False,
    output: Annotated[
        Path | None,
        typer.Option(
            "--output",
            metavar="FILE",
            help=(
                "Write the committed records of one topic to this new .parquet or .csv file, "
                "with fields as columns."
            ),
        ),
    ] = None,
    registry: RegistryOption = None,
) -> None:
    """Print the committed records of topics, from the first to the last.

    A pattern such as 'log*' stands for the topics that match it now.

    With --follow, print only new records, as they arrive; add --from-beginning, --from or --offset
    for older ones. It waits for a missing topic, and reads added partitions from their start.
    With --group, start at the committed offsets of the group.
    On a terminal, control characters in records are escaped.
    """
    refuse_format_as_topic(topics)
    if share_group is not None:
        # A share group excludes these options, but a script may pass them with empty values.
        group, offset, since, until, key, grep = (
            text or None for text in (group, offset, since, until, key, grep)
        )
    if from_beginning and any(other is not None for other in (offset, since, tail, share_group)):
        raise InvalidArgument(
            "--from-beginning excludes --from, --offset, --tail and --share-group"
        )
    options = ConsumeOptions(
        behavior=COMMAND,
        partitions=partition or None,
        from_beginning=from_beginning,
        offset=None if offset is None else parse_offset(offset),
        since=since,
        until=until,
        tail=tail,
        count=count,
        follow=follow,
        key=key,
        grep=grep,
        where=where or None,
        group=group,
        share_group=share_group,
        acknowledge=parse_acknowledgement(
            share_group, accept=accept, release=release, reject=reject
        ),
        read_committed=is_read_committed(isolation),
        force=force,
    )
    if output is None:
        guard = CellGuard(exact_text)
        write = writer(form, pretty=pretty, as_json=session.as_json, guard=guard)
        print_records(session, topics, options, write, registry)
        guard.report(print_error)
        return

    others = (offset, tail, group, share_group, count, form)
    has_others = options.has_filter or follow or pretty or any(each is not None for each in others)
    if len(topics) > 1 or not options.is_committed or has_others:
        raise InvalidArgument(
            "--output takes one topic, and only --from, --until, --partition and --registry; "
            "`raftlog sql` can select more"
        )
    warn_for_reader(session.properties, print_error)
    save_topic(
        session,
        topics[0],
        output,
        partitions=partition or None,
        since_ms=options.since_ms(),
        until_ms=options.until_ms(),
        registry=registry,
        is_exact=exact_text,
    )


def print_records(
    session: CommandSession,
    topics: Sequence[str],
    options: ConsumeOptions,
    write: Format,
    registry: str | None,
) -> None:
    """Print the records until their end or Ctrl-C. Raises ClientError."""
    with Brokers(session) as brokers:
        consumption = Consumption(brokers, topics, options, warn=print_error, note=print_error)
        # The printer and the reader need each other. The lambda runs after `reader` is set.
        printer = Printer(write, lambda: waiting_for(reader, options), options)
        decode = decoder(session, registry, consumption.topics, follows=options.follow)
        reader: Reader | ShareReader = consumption.open_reader(printer, decode)
    try:
        with _reading(reader, options):
            has_ended = printer.print_all(consumption.chunks(reader))
    finally:
        leave(reader)
    if has_ended and isinstance(reader, Reader) and not reader.selected and sys.stderr.isatty():
        print_text(
            f"none of the {reader.read:,} records matches"
            if reader.read
            else "there are no records to print",
            file=sys.stderr,
        )


@contextmanager
def _reading(reader: Reader | ShareReader, options: ConsumeOptions) -> Iterator[None]:
    """End with status 0 if the reader of the output ends.

    A group must not continue without output, as other commands that change something do. It would
    commit records that nobody has seen.
    """
    group = options.share_group if options.group is None else options.group
    try:
        with only_printing():
            yield
    except typer.Exit:
        if group is not None:
            if isinstance(reader, Reader):
                reader.take_back_offsets()
            advice = "; use --count N to take only N records" if options.count is None else ""
            print_error(
                "the reader of the output has ended, "
                f"so group {group} gets the last records again{advice}"
            )
        raise


def decoder(
    session: CommandSession, registry: str | None, topics: Sequence[str], *, follows: bool
) -> Callable[[Consumed], Consumed] | None:
    if registry is None:
        return None
    return open_registry(session, registry).decoder(
        topics,
        warn=lambda problem: print_error(f"{problem}; such records are printed as they are"),
        follows=follows,
    )


def waiting_for(reader: Reader | ShareReader, options: ConsumeOptions) -> str:
    """Return the text of the status line, which is shown while no record is printed."""
    if isinstance(reader, ShareReader):
        return f"waiting for records of group {options.share_group} …"
    if not reader.has_partitions:
        return f"waiting for partitions from group {options.group} …"
    if reader.is_at_end:
        return (
            "waiting for new records …"
            if reader.read
            else "waiting for new records (--from-beginning prints the older ones, too) …"
        )
    return f"{reader.read:,} records read, {reader.selected:,} printed …"


def parse_offset(text: str) -> int:
    """Parse --offset: a number, or one of OFFSET_WORDS. Raises InvalidArgument."""
    try:
        offset = OFFSET_WORDS[text] if text in OFFSET_WORDS else int(text)
    except ValueError:
        raise InvalidArgument(
            f"--offset must be a whole number, start or end, not {text!r}"
        ) from None
    return max(offset, OFFSET_MIN)


def parse_acknowledgement(
    share_group: str | None, *, accept: bool, release: bool, reject: bool
) -> str:
    """Return how a share group's records are acknowledged. Raises InvalidArgument."""
    flags = {ACCEPT: accept, RELEASE: release, REJECT: reject}
    chosen = [answer for answer, is_given in flags.items() if is_given]
    if chosen and share_group is None:
        raise InvalidArgument("--accept, --release and --reject need --share-group")
    if len(chosen) > 1:
        raise InvalidArgument("--accept, --release and --reject exclude each other")
    return chosen[0] if chosen else ACCEPT


def is_read_committed(isolation: str | None) -> bool | None:
    """Parse --isolation, also in Kafka's spelling. Raises InvalidArgument."""
    if isolation is None:
        return None
    level = isolation.lower().replace("_", "-")
    if level not in ISOLATIONS:
        raise InvalidArgument(f"--isolation must be {' or '.join(ISOLATIONS)}, not {isolation!r}")
    return level == READ_COMMITTED
