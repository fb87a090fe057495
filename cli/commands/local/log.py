"""`raftlog log`: print data files, and restore or discard records that were set aside.

`dump` reads the files of both raftlog and Kafka.
"""

from __future__ import annotations

import enum
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftlog.base.text.display import counted, iso_time
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import InvalidArgument

from ...command import CommandSession, command
from ...exits import EXIT_FAILED
from ...options import YesOption
from ...paths import expand_patterns
from ...terminal.output import confirm, print_error, print_json, print_text, print_warning
from ...terminal.readers import only_printing

if TYPE_CHECKING:
    from raftlog.base.ids import TopicPartition
    from raftlog.base.protocol.history import ClusterEvent
    from raftlog.ops.datadir.dump import Decoder
    from raftlog.ops.datadir.set_aside_records import Counts, StoredSetAside
    from raftlog.ops.datadir.set_aside_replay import Restored

app = typer.Typer(
    help="Print the files of a data directory, and restore records that were set aside.",
    no_args_is_help=True,
)

# The order of the fields in a line.
_FIRST: Final = ("type", "position", "size", "base_offset", "last_offset", "offset", "count")

BatchLimitOption = Annotated[
    int | None,
    typer.Option(
        "--max-batch-mib",
        min=1,
        max=2047,
        help="Unpack compressed batches up to this size, in MiB. Default: 32.",
    ),
]


@command(app, "dump", is_local=True)
def dump(
    session: CommandSession,
    files: Annotated[
        list[str],
        typer.Argument(
            metavar="FILE",
            help="Segments, indexes, snapshots or checkpoints. A directory means its segments.",
        ),
    ],
    records: Annotated[
        bool,
        typer.Option(
            "--records/--no-records", help="Print the records of each batch, or only the batches."
        ),
    ] = True,
    metadata: Annotated[
        bool | None,
        typer.Option(
            "--cluster-metadata-decoder/--no-cluster-metadata-decoder",
            help="Decode the records as metadata. Default: by the name of the directory.",
        ),
    ] = None,
    offsets: Annotated[
        bool | None,
        typer.Option(
            "--offsets-decoder/--no-offsets-decoder",
            help=(
                "Decode the records as those of __consumer_offsets. Default: "
                "by the name of the directory."
            ),
        ),
    ] = None,
    from_offset: Annotated[
        int, typer.Option("--from-offset", min=0, help="Start with the batch that has this offset.")
    ] = 0,
    count: Annotated[
        int | None,
        typer.Option(
            "--count", "-n", min=1, help="Stop after this number of entries in each file."
        ),
    ] = None,
    batch_mib_max: BatchLimitOption = None,
) -> int:
    """Print the batches, records or index entries of files, one in each line.

    Damage in a file, or a batch that is too large to unpack, is reported on standard error, with
    its position and size. The exit status is then 1.

    In the metadata log, lines with `=` say what each batch means, as in `raftlog cluster history`.
    """
    from raftlog.ops.datadir.dump import UNREAD, Choice, Decoder, files_at
    from raftlog.ops.datadir.dump import dump as entries_of
    from raftlog.ops.datadir.history import StoredHistory, metadata_log_of
    from raftlog.ops.datadir.journals import journal_notes
    from raftlog.ops.datadir.unpacking import UNPACKED_MIB_MAX

    decoder = _decoder(metadata, offsets)
    limit = batch_mib_max or UNPACKED_MIB_MAX
    choice = Choice(
        records=records,
        decoder=decoder,
        from_offset=from_offset,
        count_max=count,
        batch_mib_max=limit,
    )
    damaged = False
    files = files_at(expand_patterns(files))
    histories: dict[str, StoredHistory] = {}
    with only_printing():
        for path in files:
            if len(files) > 1 and not session.as_json:
                print_text(f"{path}:")
            directory = None if decoder is Decoder.NONE else metadata_log_of(path)
            for entry in entries_of(path, choice):
                if entry["type"] in UNREAD:
                    damaged = True
                    print_error(
                        f"{path}: {UNREAD[entry['type']]} at byte {entry['position']}, "
                        f"{entry['size']} bytes: {entry['problem']}"
                    )
                if session.as_json:
                    print_json({"file": path, **entry} if len(files) > 1 else entry)
                elif entry["type"] not in UNREAD:
                    print_text(_line(entry, in_batch=records and entry["type"] == "record"))
                    if directory is not None and entry["type"] == "batch":
                        if directory not in histories:
                            histories[directory] = StoredHistory(directory)
                        _print_events(histories[directory].events_of(entry["last_offset"] + 1))
    for note in journal_notes(files):
        print_error(note)
    return EXIT_FAILED if damaged else 0


class Undecided(enum.StrEnum):
    WRITE = "write"
    SKIP = "skip"


AsideArguments = Annotated[
    list[str],
    typer.Argument(
        metavar="DIR...",
        help="Directories with records that were set aside. `raftlog doctor` names them.",
    ),
]


@command(
    app,
    "restore",
    "log restore /srv/raftlog/data/aside+orders-0.*-stray",
    "log restore /srv/raftlog/data/aside+orders-* --topic lost-orders",
)
def restore(
    session: CommandSession,
    directories: AsideArguments,
    topic: Annotated[
        str | None,
        typer.Option(
            "--topic", "-t", help="Write to this topic. Default: the one that had the records."
        ),
    ] = None,
    partition: Annotated[
        int | None,
        typer.Option(
            "--partition",
            "-p",
            min=0,
            max=2**31 - 2,
            help="Write to this partition. Default: the same.",
        ),
    ] = None,
    undecided: Annotated[
        Undecided | None,
        typer.Option(
            "--open-transactions",
            help="What to do with records of transactions whose end was not set aside.",
        ),
    ] = None,
    with_deleted: Annotated[
        bool,
        typer.Option(
            "--with-deleted",
            help="Also write records whose offsets the partition has deleted or compacted.",
        ),
    ] = False,
    batch_mib_max: BatchLimitOption = None,
) -> int:
    """Write records that a replica has set aside to the end of their partition.

    Run it on the broker's machine. The records keep their keys, headers and timestamps. A missing
    topic is created. The files stay.

    It leaves out records that the partition has already, so it can be repeated. It also leaves out
    deleted records, aborted transactions and, in a compacted topic, records whose key has a newer
    value.
    """
    from raftlog.clients.connection.brokers import Brokers
    from raftlog.ops.datadir.set_aside_replay import restore_records

    def show(restored: Restored) -> None:
        if session.as_json:
            print_json(
                {
                    "directory": restored.directory,
                    **restored.target._asdict(),
                    **asdict(restored.counts),
                }
            )
        else:
            print_text(f"{restored.directory}: {_outcome_text(restored.target, restored.counts)}")
        for problem in restored.problems:
            print_error(problem)

    directories = expand_patterns(directories)
    with Brokers(session) as brokers:
        results = restore_records(
            brokers,
            directories,
            topic=topic,
            partition=partition,
            write_open_transactions=None if undecided is None else undecided is Undecided.WRITE,
            write_deleted=with_deleted,
            batch_mib_max=batch_mib_max,
            on_restored=show,
            warn=print_warning,
        )
    is_complete = not any(restored.problems for restored in results)
    if is_complete and not session.as_json:
        print_text(
            f"To free the space: {shell_command('raftlog', 'log', 'discard', names=directories)}"
        )
    return 0 if is_complete else EXIT_FAILED


def _outcome_text(target: TopicPartition, counts: Counts) -> str:
    left_out = {
        "already there": counts.present,
        "with a newer value of their key": counts.superseded,
        "of aborted transactions": counts.aborted,
        "of open transactions": counts.undecided,
        "at deleted offsets (see --with-deleted)": counts.deleted,
    }
    others = ", ".join(f"{count:,} {why}" for why, count in left_out.items() if count)
    written = f"wrote {counted(counts.written, 'record')} to {target}"
    return f"{written}; left out {others}" if others else written


@command(app, "discard", "log discard /srv/raftlog/data/aside+orders-0.*-stray", is_local=True)
def discard(session: CommandSession, directories: AsideArguments, yes: YesOption = False) -> None:
    """Delete records that a replica has set aside. This can't be undone.

    The broker may be running.
    """
    from raftlog.ops.datadir.set_aside_records import discard_records

    def show(stored: StoredSetAside) -> None:
        if session.as_json:
            print_json(
                {
                    "directory": stored.path,
                    "topic": stored.about.topic,
                    "partition": stored.about.partition,
                }
            )
        else:
            print_text(f"deleted {stored.about.offsets} of {stored.about.name} in {stored.path}")

    discard_records(
        expand_patterns(directories), confirm=partial(confirm, yes=yes), on_deleted=show
    )


def _decoder(metadata: bool | None, offsets: bool | None) -> Decoder:
    from raftlog.ops.datadir.dump import Decoder

    if metadata and offsets:
        raise InvalidArgument("--cluster-metadata-decoder and --offsets-decoder exclude each other")
    if metadata:
        return Decoder.METADATA
    if offsets:
        return Decoder.OFFSETS
    return Decoder.NONE if metadata is False and offsets is False else Decoder.AUTOMATIC


def _print_events(events: list[ClusterEvent]) -> None:
    from raftlog.clients.admin.event_text import lines_of

    for line in lines_of(events):
        print_text(f"  = {iso_time(line.time_ms)} {line.text}")


def _line(entry: dict[str, Any], *, in_batch: bool) -> str:
    """Format an entry as NAME=VALUE pairs. A record is indented below its batch."""
    names: list[str] = [name for name in _FIRST if name in entry and name != "type"]
    names += [name for name in entry if name not in _FIRST]
    text = " ".join(f"{name}={_shown(name, entry[name])}" for name in names)
    return f"  {text}" if in_batch else f"{entry['type']} {text}"


def _shown(name: str, value: Any) -> str:
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if "timestamp" in name and isinstance(value, int):
        return iso_time(value)
    if isinstance(value, dict):
        return "{" + " ".join(f"{key}={_shown(key, part)}" for key, part in value.items()) + "}"
    if isinstance(value, list):
        return "[" + " ".join(_shown("", part) for part in value) + "]"
    return repr(value) if isinstance(value, str) and (not value or " " in value) else str(value)
