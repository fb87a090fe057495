"""`raftlog produce`: send one record for each line."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, BinaryIO, Final

import typer

from raftlog.base.system.files import can_seek
from raftlog.base.system.terminal import END_OF_INPUT_KEYS
from raftlog.base.text.compression import READABLE
from raftlog.base.text.decoding import encode_argument
from raftlog.base.text.shell import shell_command
from raftlog.base.text.spelling import as_option
from raftlog.clients.admin.queries.topics import ensure_topic
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Interrupted, InvalidArgument
from raftlog.clients.records.delivery_problems import Refusal
from raftlog.clients.records.librdkafka_producer.file_check import Limits, limits_of
from raftlog.clients.records.librdkafka_producer.partitioners import named_partitioner
from raftlog.clients.records.librdkafka_producer.placement import Placement, with_whole_keys
from raftlog.clients.records.librdkafka_producer.producers import (
    DELIVERY_TIMEOUT_S_DEFAULT,
    has_topic,
)
from raftlog.clients.records.librdkafka_producer.sender import POLL_EVERY, Sender
from raftlog.clients.records.librdkafka_producer.source_partitions import with_partitions
from raftlog.clients.records.librdkafka_producer.topic_partitioner import (
    TopicPartitioner,
    partitioner_of,
)
from raftlog.clients.records.producing import ProduceOptions
from raftlog.clients.records.schemas.registry_access import NO_REGISTRY
from raftlog.clients.records.text.input import (
    Layout,
    is_named_csv,
    opened,
    table_options,
)
from raftlog.clients.records.text.input_formats import AS_BYTES
from raftlog.clients.records.text.record_types import Headers, Record, parts_of, records_in
from raftlog.clients.records.text.rejects import Rejects
from raftlog.pipelines.tables import DERIVE

from ...command import CommandSession, command
from ...exits import EXIT_FAILED
from ...options import PartitionerOption, TopicArgument, parse_pair
from ...terminal.output import print_error, print_json, progress_bar
from .produce_input import Input, note
from .registry_option import RegistryOption
from .table_options import (
    ColumnsOption,
    CsvTypesOption,
    DecimalMarkOption,
    DelimiterOption,
    HeaderLineOption,
    ShortRowsOption,
    parse_columns,
)
from .typed_csv import types_for_csv

if TYPE_CHECKING:
    from confluent_kafka import KafkaError

    from raftlog.clients.records.librdkafka_producer.connection_watch import WatchedProducer

# The values of --acks, and the same for `Admin.produce`.
ACKS: Final[dict[str, str | int]] = {"0": 0, "1": 1, "all": "all", "-1": "all"}


def register(app: typer.Typer) -> None:
    command(
        app,
        "produce",
        "produce orders --key 7",
        "produce orders --key-separator : --file orders.txt",
        "produce orders --key-field customer.id --file orders.json",
        "produce orders --csv --key-field id --file orders.csv.gz",
        "produce orders --types auto --timestamp-field created --file orders.csv",
        "produce orders --key-field id --file orders.parquet",
        "produce orders --key-field id --partitioner java --schema derive --file orders.arrow",
        "produce photos --key 7 --whole --file photo.png",
        "consume orders --json | raftlog produce copy --json-lines",
        "produce orders --json-lines --file orders.json --rejects refused.json",
        "produce orders --transactional-id import-7 --file orders.txt",
        "produce orders --registry http://localhost:8081 --schema order.avsc --file orders.json",
    )(produce)


def produce(
    session: CommandSession,
    topic: TopicArgument,
    file: Annotated[
        Path | None,
        typer.Option(
            "--file",
            "-f",
            help=(
                f"Read a file, which may be compressed ({READABLE}). Each row of a Parquet, "
                "Arrow or Avro file is a record."
            ),
        ),
    ] = None,
    whole: Annotated[
        bool,
        typer.Option(
            "--whole", help="Send the whole input unchanged as one record, such as a picture."
        ),
    ] = False,
    encoding: Annotated[
        str | None,
        typer.Option(
            "--encoding",
            metavar="NAME",
            help=(
                "The encoding of the text, such as windows-1252. "
                f"`{AS_BYTES}` sends lines as they are. "
                "Default: UTF-8, or UTF-16 with a byte order mark."
            ),
        ),
    ] = None,
    key: Annotated[str | None, typer.Option("--key", "-k", help="The key of all records.")] = None,
    key_separator: Annotated[
        str | None,
        typer.Option(
            "--key-separator",
            "-K",
            help="Split each line at the first occurrence of this text into key and value.",
        ),
    ] = None,
    header: Annotated[
        list[str] | None,
        typer.Option(
            "--header",
            "-H",
            metavar="NAME=VALUE",
            help="Add a header to all records. Can be repeated.",
        ),
    ] = None,
    key_field: Annotated[
        str | None,
        typer.Option(
            "--key-field",
            metavar="FIELD",
            help=(
                "The key is this field of each JSON value, such as user.id, "
                "or this column of the table."
            ),
        ),
    ] = None,
    timestamp_field: Annotated[
        str | None,
        typer.Option(
            "--timestamp-field",
            metavar="FIELD",
            help=(
                "The time of each record is this field or column: a date with its time, or a "
                "number since 1970. Default: the time in the JSON line or the row, or else now."
            ),
        ),
    ] = None,
    json_lines: Annotated[
        bool,
        typer.Option(
            "--json-lines",
            "-J",
            help=(
                "Each line is a record with its key and headers in JSON, "
                "as printed by `consume --json`."
            ),
        ),
    ] = False,
    csv: Annotated[
        bool,
        typer.Option(
            "--csv",
            help=(
                "The input is CSV, and its first line names the columns. "
                "Each row becomes a JSON object of texts, or a record of its schema. "
                "This is the default for a file whose name ends in .csv or .tsv."
            ),
        ),
    ] = False,
    delimiter: DelimiterOption = None,
    columns: ColumnsOption = None,
    header_line: HeaderLineOption = None,
    short_rows: ShortRowsOption = False,
    types: CsvTypesOption = None,
    decimal_mark: DecimalMarkOption = None,
    tombstones: Annotated[
        bool,
        typer.Option(
            "--tombstones",
            "-Z",
            help="Send empty values as null. In a compacted topic, this deletes the key.",
        ),
    ] = False,
    partition: Annotated[
        int | None,
        typer.Option(
            "--partition",
            "-p",
            min=-1,
            help=(
                "The partition of all records; -1 chooses it by the key. Default: "
                "the one in the JSON line or the row, or else -1."
            ),
        ),
    ] = None,
    partitioner: PartitionerOption = None,
    rate: Annotated[
        float | None,
        typer.Option("--rate", min=0.001, help="Limit the number of records per second."),
    ] = None,
    acks: Annotated[
        str,
        typer.Option(
            "--acks",
            "-a",
            help="Acknowledgements to wait for: 0, 1 or all. With all, the producer is idempotent.",
        ),
    ] = "all",
    compression: Annotated[
        str, typer.Option("--compression", "-z", help="One of none, gzip, snappy, lz4 and zstd.")
    ] = "none",
    delivery_timeout_s: Annotated[
        float,
        typer.Option(
            "--delivery-timeout",
            min=1,
            metavar="SECONDS",
            help="A record fails if it is not acknowledged in this time.",
        ),
    ] = DELIVERY_TIMEOUT_S_DEFAULT,
    transactional_id: Annotated[
        str | None,
        typer.Option(
            "--transactional-id",
            metavar="ID",
            help="Send all records in one transaction, of a producer with this id.",
        ),
    ] = None,
    transaction_size: Annotated[
        int | None,
        typer.Option(
            "--transaction-size",
            min=1,
            help="With --transactional-id: commit after this many records.",
        ),
    ] = None,
    rejects_file: Annotated[
        Path | None,
        typer.Option(
            "--rejects",
            metavar="FILE",
            help=(
                "Write lines that are refused to this new file, and continue. "
                "The exit status is 1 then."
            ),
        ),
    ] = None,
    skip: Annotated[
        int,
        typer.Option(
            "--skip",
            min=0,
            show_default=False,
            help="Leave out the first N records, to continue after an error. "
            "The input must repeat the same records in the same order.",
        ),
    ] = 0,
    registry: RegistryOption = None,
    schema: Annotated[
        Path | None,
        typer.Option(
            "--schema",
            help="With --registry: register this schema for the values. The name ends in .avsc, "
            ".json or .proto. "
            f"`{DERIVE}` takes the types of a Parquet, Arrow or Avro file. Default: "
            "the topic's newest schema.",
        ),
    ] = None,
) -> int:
    """Send one record for each line of standard input or a file.

    A file is checked first: if a line is not valid, nothing is sent. A pipe is sent as it arrives.
    A topic with a schema needs --registry; `--registry none` sends plain text to it.

    A topic that does not exist is created if the cluster has auto.create.topics.enable=true. If the
    input comes from another topic, the new topic gets the partitions of the original, and with
    --registry its newest schemas.

    A transaction ends within the delivery time-out, or is aborted. The exit status is 1 if a record
    was not acknowledged.
    """
    derives_schema = str(schema) == DERIVE
    if registry == NO_REGISTRY and schema is not None:
        raise InvalidArgument(f"--schema and --registry {registry} exclude each other")
    has_layout = csv or whole or json_lines or key_separator is not None
    is_csv_assumed = file is not None and not has_layout and is_named_csv(file.name, encoding)
    csv = csv or is_csv_assumed
    options = ProduceOptions(
        spell=as_option,
        topic=topic,
        compression=compression,
        acks=ACKS.get(acks, acks),
        partitioner=partitioner,
        transactional_id=transactional_id,
        transaction_size=transaction_size,
        delivery_timeout_s=delivery_timeout_s,
        registry=None if registry == NO_REGISTRY else registry,
        allows_plain=registry == NO_REGISTRY,
        schema=None if derives_schema else schema,
        has_rejects=rejects_file is not None,
    )
    options.check(session)
    if whole and (encoding not in (None, AS_BYTES) or rejects_file is not None):
        raise InvalidArgument("--whole excludes --encoding and --rejects, which are for lines")
    layout = Layout(
        is_whole=whole,
        is_csv=csv,
        is_csv_assumed=is_csv_assumed,
        is_json_lines=json_lines,
        key=None if key is None else encode_argument(key),
        key_separator=None if key_separator is None else encode_argument(key_separator),
        key_field=key_field,
        timestamp_field=timestamp_field,
        headers=parse_headers(header),
        partition=partition,
        tombstones=tombstones,
        has_schema=options.registry is not None,
        is_typed=bool(types),
        table=table_options(
            delimiter,
            parse_columns(columns),
            header_line,
            short_rows=short_rows,
            decimal_mark=decimal_mark,
            csv=csv,
        ),
    )
    csv_types = types_for_csv(types, is_csv=csv, schema=schema)
    if decimal_mark is not None and not csv_types and options.registry is None:
        raise InvalidArgument("--decimal-mark needs --types or --registry; other cells stay text")
    if file is not None:
        refuse_parquet_directory(file)

    with (
        nullcontext(sys.stdin.buffer) if file is None else opened(file) as source,
        open_rejects(rejects_file) as rejects,
        ExitStack() as stack,
    ):
        given = Input(
            session=session,
            stack=stack,
            source=source,
            is_stdin=file is None,
            encoding=encoding,
            layout=layout,
            types=csv_types,
            options=options,
            schema=schema,
            skip=skip,
        )
        producer, records = prepare(given, rejects)

        # The progress bar takes the place of the status line.
        quiet = replace(session, shows_waiting=False)
        sender = options.open_sender(
            quiet, producer, rejects=rejects, warn=print_error, advise=advise
        )
        with sender.interrupts:
            if given.is_interactive:
                note(f"Type one record per line. {END_OF_INPUT_KEYS} ends.")
                problem = sender.send_all(
                    records, rate=rate, poll_every=1, refresh=sender.warn_of_refusal
                )
            else:
                problem = send_with_progress(sender, records, source, rate=rate)
            if problem is None or sender.sent or session.as_json:
                report(sender, rejects, acks=acks, as_json=session.as_json)
            if problem is not None:
                raise with_way_to_continue(problem, given, sender)
    return 0 if sender.is_complete else EXIT_FAILED


def prepare(given: Input, rejects: Rejects | None) -> tuple[WatchedProducer, Iterator[Record]]:
    """Check a regular file, create a missing topic, and return a producer and the records."""
    session = given.session
    options = given.options
    topic = options.topic
    if given.layout.timestamp_field is not None:
        options.check_own_times(session)
    if given.is_regular:
        limits = check_file(given)
    else:
        with Brokers(session) as brokers:
            limits = limits_of(brokers, topic)

    records = given.records(rejects)
    named = named_partitioner(options.partitioner, session.properties)
    keys = TopicPartitioner()
    if named is None and limits.exists and limits.partition_count > 1 and given.may_have_keys:
        keys = partitioner_of(
            topic, given.recent, limits.partition_count, is_compacted=limits.is_compacted
        )
        options = replace(options, partitioner=keys.name)
    producer = options.open_producer(
        session,
        warn=print_error,
        lingers=not given.is_interactive,
        batch_bytes_max=limits.size_bytes_max,
        needs_offsets=False,
    )
    is_topic_new = False
    if not has_topic(producer, topic, timeout_s=session.timeout_s):
        if not given.is_interactive:
            # Read the first record now, so that an invalid pipe creates no topic.
            with given.before_sending():
                parts = parts_of(records)
                records = records_in(chain(list(islice(parts, 1)), parts))
        with Brokers(session) as brokers:
            if is_topic_new := ensure_topic(brokers, topic):
                note(f"created topic {topic}, which did not exist")

    if is_topic_new and given.layout.keeps_partitions:
        records = with_partitions(session, producer, topic, records, note=note)
    if given.has_partitions:
        placement = Placement(records, is_topic_new, print_error, note, partitioner=named)
        records = placement.placed(records, session, producer, topic)
    return producer, with_whole_keys(records, keys, may_read_ahead=given.is_regular)


def check_file(given: Input) -> Limits:
    """Check a regular file, also against the limits of its topic, and return these."""
    options = given.options
    needs = given.check()
    with Brokers(given.session) as brokers:
        limits = limits_of(brokers, options.topic)
    if options.has_rejects:
        return limits
    adds_partitions = not limits.exists and given.layout.keeps_partitions
    with given.before_sending():
        needs.check_settings(limits, compression=options.compression, spell=as_option)
        if not adds_partitions and not given.has_partitions:
            needs.check_partitions(limits, spell=as_option)
    return limits


def with_way_to_continue(problem: ClientError, given: Input, sender: Sender) -> ClientError:
    """Add how to send the rest of the input, if it is certain where the rest begins."""
    # Rows with partitions are read ahead, so the rejects file may have some of the rest.
    is_read_ahead = given.has_partitions and given.options.has_rejects
    done = sender.done_count
    if done is None or given.skip + done == 0 or is_read_ahead or given.is_interactive:
        return problem
    if isinstance(problem, Interrupted) and not given.is_regular:
        return problem  # Ctrl-C is the usual end of an endless pipe.
    return type(problem)(f"{problem}; {given.way_to_continue(done)}")


def refuse_parquet_directory(path: Path) -> None:
    """Raise InvalidArgument for a directory of Parquet files, with a command that joins them."""
    if os.path.isdir(path) and next(path.rglob("*.parquet"), None):
        pattern = f"{path.as_posix()}/**/*.parquet".replace("'", "''")
        joining = shell_command(
            "raftlog", "sql", f"from read_parquet('{pattern}')", "--output", "all.parquet"
        )
        raise InvalidArgument(
            f"{path} is a directory; make one file of it, with its partition columns: {joining}"
        )


def open_rejects(path: Path | None) -> AbstractContextManager[Rejects | None]:
    return nullcontext() if path is None else Rejects(path, warn=print_error)


def send_with_progress(
    sender: Sender, records: Iterable[Record], source: BinaryIO, *, rate: float | None
) -> ClientError | None:
    """Send the records, with a bar that shows how much of `source` has been read.

    Return the error that has ended the sending early, if any.
    """
    size_bytes = os.fstat(source.fileno()).st_size if can_seek(source) else None
    with progress_bar(total=size_bytes) as move:

        def refresh() -> None:
            move(0 if size_bytes is None else source.tell(), sender.counts)

        return sender.send_all(records, rate=rate, poll_every=POLL_EVERY, refresh=refresh)


def parse_headers(pairs: list[str] | None) -> Headers:
    """Parse the values of --header. Raises InvalidArgument."""
    return [
        (name, encode_argument(value))
        for name, value in (parse_pair(pair, "--header") for pair in pairs or ())
    ]


def advise(error: KafkaError, refusal: Refusal) -> str:
    """Add the options that would avoid a refusal."""
    if error.name() == "_UNKNOWN_PARTITION":
        return f"{refusal.reason}; --partition -1 lets the keys choose the partitions"
    if refusal.needs_key:
        return f"{refusal.reason}; see --key, --key-separator and --key-field"
    return refusal.reason


def report(sender: Sender, rejects: Rejects | None, *, acks: str, as_json: bool) -> None:
    """Print the counts: as JSON on standard output, or as a line on standard error."""
    seconds = sender.elapsed_s
    reason = None if sender.first_error is None else sender.why_refused(sender.first_error)
    if as_json:
        acknowledged = sender.acknowledged if acks != "0" else None
        fields: dict[str, Any] = {
            "sent": sender.sent,
            "acknowledged": acknowledged,
            "failed": sender.failed,
            "seconds": round(seconds, 3),
        }
        if sender.committed is not None:
            fields["committed"] = sender.committed
        if rejects is not None:
            fields["refused"] = rejects.count
        print_json(fields | {"error": reason})
        return

    speed = f" ({sender.acknowledged / seconds:,.0f}/s)" if seconds > 0.5 else ""
    failure = "" if reason is None else f"; first failure: {reason}"
    if rejects is not None and rejects.count:
        failure = f"; {rejects}"  # The reasons were printed.
    note(f"{sender.counts} in {seconds:.1f} s{speed}{failure}")
