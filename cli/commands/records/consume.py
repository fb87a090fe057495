"""`raftlog consume`: print records."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from raftlog.admin.queries.offsets import OFFSET_MAX, OffsetChoice
from raftlog.admin.queries.partitions import Choice, choose_partitions, find_topics
from raftlog.client.brokers import Brokers
from raftlog.client.errors import InvalidArgument
from raftlog.client.time_arguments import parse_timestamp
from raftlog.records.reading.filters import compile_filter
from raftlog.records.reading.ranges import find_range
from raftlog.records.reading.reader import (
    ISOLATIONS,
    READ_COMMITTED,
    READ_UNCOMMITTED,
    Reader,
    Selection,
    Tail,
)
from raftlog.records.sending.ignored_properties import warn_for_reader
from raftlog.records.share_groups.share_reader import ACCEPT, REJECT, RELEASE, ShareReader
from raftlog.records.text.lines import Consumed

from ...command import CommandSession, command
from ...completion import complete_group
from ...options import TopicArguments
from ...terminal.output import print_error, print_text
from .printer import Printer, leave, writer
from .registry_option import RegistryOption, open_registry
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
            "--timestamp",
            "-t",
            metavar="WHEN",
            help="Start at this time, such as 2026-01-31T12:00, -10m or yesterday.",
        ),
    ] = None,
    until: Annotated[
        str | None,
        typer.Option(
            "--until", metavar="WHEN", help="Stop at the first record at or after this time."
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
        str | None, typer.Option("--key", "-k", help="Only records with this key.")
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
                "'amount>400'; also >=, < and <=. Can be repeated."
            ),
        ),
    ] = None,
    group: Annotated[
        str | None,
        typer.Option(
            "--group",
            "-g",
            help="Join this consumer group, and commit the offsets of printed records.",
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
                "read-committed leaves out records of open and aborted transactions. Default: "
                "read-uncommitted, unless with --output."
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
    """Print the records of topics, from the first to the last.

    A pattern such as 'log*' stands for the topics that match it now.

    With --follow, print only new records, as they arrive; add --from-beginning, --from or --offset
    for older ones. With --group, start at the committed offsets of the group.
    On a terminal, control characters in records are escaped.
    """
    if sum((from_beginning, offset is not None, since is not None, tail is not None)) > 1:
        raise InvalidArgument("--from-beginning, --from, --offset and --tail exclude each other")
    if group is not None and (
        offset is not None
        or since is not None
        or until is not None
        or tail is not None
        or partition
    ):
        raise InvalidArgument("--group excludes --from, --until, --offset, --tail and --partition")
    if until is not None and follow:
        raise InvalidArgument("--until and --follow exclude each other")
    if tail is not None and count is not None:
        raise InvalidArgument("--tail and --count exclude each other")
    if isolation is None:
        isolation = READ_UNCOMMITTED if output is None else READ_COMMITTED
    if isolation not in ISOLATIONS:
        raise InvalidArgument(f"--isolation must be {' or '.join(ISOLATIONS)}, not {isolation!r}")
    if share_group is None and (accept or release or reject):
        raise InvalidArgument("--accept, --release and --reject need --share-group")
    warn_for_reader(session.properties, print_error)
    if output is not None:
        others = (
            offset,
            tail,
            key,
            grep,
            where or None,
            group,
            share_group,
            count,
            form,
            follow or pretty or None,
        )
        if (
            len(topics) > 1
            or isolation != READ_COMMITTED
            or any(other is not None for other in others)
        ):
            raise InvalidArgument(
                "--output takes one topic, and only --from, --until, --partition and --registry; "
                "`raftlog sql` can select more"
            )
        since_ms, until_ms = (
            None if when is None else parse_timestamp(when, name)
            for name, when in (("--from", since), ("--until", until))
        )
        save_topic(
            session,
            topics[0],
            output,
            partitions=partition or None,
            since_ms=since_ms,
            until_ms=until_ms,
            registry=registry,
        )
        return
    write = writer(form, pretty=pretty, as_json=session.as_json)
    if share_group is not None:
        if (
            group
            or offset
            or since
            or until
            or tail
            or partition
            or from_beginning
            or key
            or grep
            or where
            or isolation != READ_UNCOMMITTED
        ):
            raise InvalidArgument(
                "--share-group excludes options that choose records or where to start; "
                "the configs of the group say that"
            )
        if accept + release + reject > 1:
            raise InvalidArgument("--accept, --release and --reject exclude each other")
        answer = RELEASE if release else REJECT if reject else ACCEPT
        consume_shared(
            session, topics, share_group, write, registry, answer=answer, count=count, follow=follow
        )
        return
    selection = Selection(
        is_wanted=compile_filter(key=key, grep=grep, where=where, note=print_error),
        count=count,
        follow=follow,
    )
    beginning = from_beginning or not follow
    start = OffsetChoice(to_offset=0 if beginning else OFFSET_MAX)
    if since is not None:
        start = OffsetChoice(time_ms=parse_timestamp(since, "--from"))
    elif offset is not None:
        start = parse_offset(offset)
    until_ms = None if until is None else parse_timestamp(until, "--until")
    # The number of records to read from the end, of the topic or of each partition.
    last = tail or -(start.shift_by or 0)
    with Brokers(session) as brokers:
        topics = find_topics(brokers, topics)
        metadata = brokers.retry(lambda: brokers.metadata(topics))
        partitions = choose_partitions(
            metadata, [Choice(topic, tuple(partition) if partition else None) for topic in topics]
        )
        is_committed = isolation != READ_UNCOMMITTED
        wanted = find_range(
            brokers,
            partitions,
            start=start if group is None else None,
            until_ms=until_ms,
            last=last,
            is_committed=is_committed,
        )
    printer = Printer(write, lambda: waiting_for(reader, group))
    decode = decoder(session, registry, topics)
    reader: Reader = Reader(
        session,
        topics,
        events=printer,
        group=group,
        earliest=beginning,
        isolation=isolation,
        decode=decode,
    )
    try:
        if group is not None:
            reader.subscribe()
        elif tail is None:
            reader.seek(wanted)
        has_ended = printer.print_all(
            reader.records(selection)
            if tail is None
            else reader.newest(selection, Tail(wanted.bounds, tail))
        )
    finally:
        leave(reader)
    if has_ended and not reader.selected and sys.stderr.isatty():
        print_text(
            f"none of the {reader.read:,} records matches"
            if reader.read
            else "there are no records to print",
            file=sys.stderr,
        )


def consume_shared(
    session: CommandSession,
    topics: Sequence[str],
    group: str,
    write: Callable[[Consumed], bytes],
    registry: str | None,
    **options: Any,
) -> None:
    with Brokers(session) as brokers:
        topics = find_topics(brokers, topics)
    printer = Printer(write, lambda: f"waiting for records of group {group} …")
    reader = ShareReader(
        session, topics, group, events=printer, decode=decoder(session, registry, topics)
    )
    try:
        printer.print_all(reader.records(**options))
    finally:
        leave(reader)


def decoder(
    session: CommandSession, registry: str | None, topics: Sequence[str]
) -> Callable[[Consumed], Consumed] | None:
    if registry is None:
        return None
    return open_registry(session, registry).decoder(
        topics, warn=lambda problem: print_error(f"{problem}; such records are printed as they are")
    )


def waiting_for(reader: Reader, group: str | None) -> str:
    if not reader.has_partitions:
        return f"waiting for partitions from group {group} …"
    if reader.is_at_end:
        return (
            "waiting for new records …"
            if reader.read
            else "waiting for new records (--from-beginning prints the older ones, too) …"
        )
    return f"{reader.read:,} records read, {reader.selected:,} printed …"


def parse_offset(text: str) -> OffsetChoice:
    """Raises InvalidArgument."""
    try:
        offset = OFFSET_WORDS[text] if text in OFFSET_WORDS else int(text)
    except ValueError:
        raise InvalidArgument(
            f"--offset must be a whole number, start or end, not {text!r}"
        ) from None
    return OffsetChoice(to_offset=offset) if offset >= 0 else OffsetChoice(shift_by=offset)
