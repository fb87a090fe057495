"""`raftlog restore`: make a new cluster from an archive."""

from __future__ import annotations

from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftlog.base.text.display import counted, duration_text, iso_time
from raftlog.base.text.times import parse_time
from raftlog.clients.connection.errors import Interrupted, as_invalid_argument
from raftlog.clients.connection.progress import Progress
from raftlog.ops.local.up.running import DIRECTORY_DEFAULT

from ...command import CommandSession, command
from ...exits import EXIT_FAILED, EXIT_OK
from ...options import DurableOption, SetOption, parse_pairs
from ...terminal.output import (
    StatusLine,
    print_json,
    print_pairs,
    print_rows,
    print_text,
    print_warning,
)
from .options import NODES_MAX, DirectoryOption

if TYPE_CHECKING:
    from raftlog.ops.restore.procedure import Restore, RestoreOptions
    from raftlog.ops.restore.restore_points import At

# The fields of a torn transaction that are lists of partitions.
PARTITION_FIELDS: Final = ("present", "missing", "unknown")


def register(app: typer.Typer) -> None:
    examples = (
        "restore s3://bucket/shop --dir new",
        "restore /mnt/archive --dry-run",
        "restore /mnt/archive --at -2h --read-only --dir before --base-port 19092",
        (
            "restore /mnt/archive --dir rehearsal --read-only --nodes 1 --base-port 19092 "
            "--deleted orders"
        ),
    )
    command(app, "restore", *examples, is_local=True)(restore)


def restore(
    session: CommandSession,
    archive: Annotated[
        str, typer.Argument(metavar="URL", help="The archive: a directory, or s3://BUCKET/PREFIX.")
    ],
    directory: DirectoryOption = DIRECTORY_DEFAULT,
    nodes: Annotated[
        int | None,
        typer.Option("--nodes", "-n", min=1, max=NODES_MAX, help="Number of nodes. Default: 3."),
    ] = None,
    voters: Annotated[
        str | None,
        typer.Option(
            "--voters",
            metavar="ID@HOST:PORT,…",
            help="Prepare a node for each of these machines, with its controller's port.",
        ),
    ] = None,
    base_port: Annotated[
        int | None,
        typer.Option(
            "--base-port",
            min=1,
            max=65535,
            help="The first port, as for `raftlog up`. Default: 9092.",
        ),
    ] = None,
    host: Annotated[
        str | None,
        typer.Option(
            "--host",
            metavar="ADDRESS",
            help="The address on which the nodes listen; 0.0.0.0: all. Default: 127.0.0.1.",
        ),
    ] = None,
    advertise: Annotated[
        str | None,
        typer.Option(
            "--advertise",
            metavar="HOST",
            help="The name or address by which clients reach this machine. Default: its own.",
        ),
    ] = None,
    secure: Annotated[
        bool,
        typer.Option(
            "--secure",
            help=(
                "Accept only TLS with a login. "
                "This is the default if the original cluster used TLS, logins or ACLs."
            ),
        ),
    ] = False,
    insecure: Annotated[
        bool,
        typer.Option(
            "--insecure",
            help=(
                "Give access to everybody who reaches the nodes, "
                "even if the original cluster used TLS, logins or ACLs."
            ),
        ),
    ] = False,
    security: Annotated[
        Path | None,
        typer.Option(
            "--security",
            help=(
                "A copy of the lost cluster's folder `security`, so that clients need no new files."
            ),
        ),
    ] = None,
    topics: Annotated[
        list[str] | None,
        typer.Option(
            "--topic",
            "-t",
            metavar="PATTERN",
            help="Restore only the topics that match. Can be repeated. Default: all.",
        ),
    ] = None,
    deleted: Annotated[
        list[str] | None,
        typer.Option(
            "--deleted",
            metavar="TOPIC",
            help="Also restore this deleted topic, by name or id. Can be repeated.",
        ),
    ] = None,
    lists: Annotated[
        bool,
        typer.Option(
            "--list",
            help=(
                "Only list the restore points. "
                "With --at, the list ends with the restore point that --at chooses."
            ),
        ),
    ] = False,
    at: Annotated[
        str | None,
        typer.Option(
            "--at",
            metavar="TIME",
            help=(
                "Return to the newest restore point before this time, such as -2h, or to "
                "`latest`, also with the topics, users and ACLs."
            ),
        ),
    ] = None,
    keep_later: Annotated[
        bool,
        typer.Option(
            "--keep-later",
            help=(
                "Also restore the records after the newest restore point. "
                "Transactions may then be torn."
            ),
        ),
    ] = False,
    download: Annotated[
        bool,
        typer.Option(
            "--download",
            help=(
                "Download tiered records, too. The new cluster has no archive, "
                "and this one stays as it is."
            ),
        ),
    ] = False,
    verify: Annotated[
        bool,
        typer.Option(
            "--verify",
            help=(
                "Read all records of this restore and of all restore points, "
                "and name the damaged restore points."
            ),
        ),
    ] = False,
    read_only: Annotated[
        bool,
        typer.Option(
            "--read-only",
            help="Rehearse: the archive stays with its cluster, and is never written to.",
        ),
    ] = False,
    accept_loss: Annotated[
        bool,
        typer.Option(
            "--accept-loss", help="Restore what is left if objects are missing or damaged."
        ),
    ] = False,
    keep_expired: Annotated[
        bool,
        typer.Option(
            "--keep-expired",
            help="Keep records that have expired: set retention.ms=-1 for all topics with records.",
        ),
    ] = False,
    drop_expired: Annotated[
        bool,
        typer.Option(
            "--drop-expired",
            help="Let the new cluster delete expired records, also from the archive.",
        ),
    ] = False,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Only check the archive, and say what would be restored."),
    ] = False,
    yes: Annotated[
        bool,
        typer.Option(
            "--yes",
            "-y",
            help="Take the archive over at once, even if its cluster is still running.",
        ),
    ] = False,
    durable: DurableOption = None,
    overrides: SetOption = None,
) -> int:
    """Make a new cluster from an archive, in an empty directory. Start it with `raftlog up`.

    The new cluster has the topics, configs, groups, users, ACLs, quotas and schemas of the archive.
    Tiered records stay in the archive, and the others are downloaded.

    Records and groups return to the archive's newest restore point, so no transaction is torn and
    no group skips input. Later records are saved for `raftlog log restore`. If they span more than
    `archive.interval.ms`, you must choose --keep-later or --at latest.

    The new cluster takes the archive over: the original cluster can neither upload nor delete any
    more. An interrupted restore can be repeated.
    """
    from raftlog.ops.local.files.durability import with_durability
    from raftlog.ops.restore.procedure import RestoreOptions, restore_cluster

    if lists:
        return show_restore_points(session, archive, parse_pairs(overrides, "--set"), parse_at(at))
    options = RestoreOptions(
        archive=archive,
        directory=directory,
        nodes=nodes,
        voters=voters,
        base_port=base_port,
        host=host,
        advertise=advertise,
        secure=secure,
        insecure=insecure,
        security=security,
        settings=with_durability(parse_pairs(overrides, "--set"), durable),
        topics=topics or (),
        deleted=deleted or (),
        at=parse_at(at),
        keep_later=keep_later,
        download=download,
        verify=verify,
        read_only=read_only,
        accept_loss=accept_loss,
        keep_expired=keep_expired,
        drop_expired=drop_expired,
        dry_run=dry_run,
        yes=yes,
    )
    status = StatusLine()

    def show(progress: Progress) -> None:
        if progress.completed is None:
            status.clear()
            print_warning(progress.text)
        elif progress.total is None:
            status.show(progress.text)
        else:
            status.show(f"{progress.text}: {progress.completed:,.0f} of {progress.total:,.0f}")

    try:
        result = restore_cluster(options, on_progress=show)
    except KeyboardInterrupt as interrupt:
        if notes := getattr(interrupt, "__notes__", None):
            raise Interrupted(f"the restore was interrupted. {notes[-1]}") from None
        raise
    finally:
        status.clear()

    if session.as_json:
        own = {
            "cluster_id": result.cluster_id,
            "read_only": not options.takes_over,
            "secure": result.is_secure,
            "start": result.start_commands,
        }
        print_json(own | asdict(result.findings) | {"torn_transactions": torn_rows(result)})
    else:
        show_findings(result)
        show_next_steps(result, options)

    # Damage to other restore points fails a dry run, but not a restore, which does not need them.
    is_damaged = result.findings.losses or (dry_run and result.findings.damaged_moments)
    return EXIT_FAILED if result.needs_choice or (is_damaged and not accept_loss) else EXIT_OK


def parse_at(text: str | None) -> At:
    from raftlog.ops.restore.restore_points import LATEST

    if text is None:
        return None
    with as_invalid_argument("--at:"):
        return LATEST if text == LATEST else parse_time(text)


def show_restore_points(
    session: CommandSession, archive: str, settings: dict[str, str], at: At
) -> int:
    from raftlog.ops.restore.procedure import restore_points_of

    times_ms = restore_points_of(
        archive, settings, at=at, on_progress=lambda progress: print_warning(progress.text)
    )
    rows = [{"moment": iso_time(time_ms), "moment_ms": time_ms} for time_ms in times_ms]
    if session.as_json:
        print_json(rows)
    elif rows:
        print_rows(("restore_point",), [{"restore_point": row["moment"]} for row in rows])
    else:
        print_text(
            "the archive has no restore point: it is new, "
            "or not all brokers of its cluster were upgraded"
        )
    return EXIT_OK


def torn_rows(result: Restore) -> list[dict[str, Any]]:
    """Return a row for each transaction that the archive has, or may have, only in part."""
    return [
        asdict(torn)
        | {name: [str(each) for each in getattr(torn, name)] for name in PARTITION_FIELDS}
        | {"certain": torn.is_certain}
        for torn in result.findings.torn_transactions
    ]


def time_text(time_ms: int | None) -> str | None:
    return iso_time(time_ms) if time_ms else None


def show_findings(result: Restore) -> None:
    """Print a table for each kind of finding, and then a summary."""
    shown = replace(result, findings=result.of_deleted or result.findings)
    show_tables(shown)
    show_summary(shown)
    if others := result.findings.counts["topics"] - shown.findings.counts["topics"]:
        print_text(f"note: the restore also has {counted(others, 'other topic')}; --json lists all")


def show_tables(result: Restore) -> None:
    findings = result.findings
    partitions = [
        asdict(each) | {"complete_until": time_text(each.complete_ms)}
        for each in findings.partitions
    ]
    deleted = [
        asdict(each) | {"deleted": time_text(each.deleted_ms)} for each in findings.deleted_topics
    ]
    expired = [
        asdict(each) | {"retention": duration_text(each.retention_ms / 1000)}
        for each in findings.expired_topics
    ]
    torn = [
        row | {"first": time_text(row["first_ms"]), "last": time_text(row["last_ms"])}
        for row in torn_rows(result)
    ]
    damaged = [
        {
            "restore_point": iso_time(each.moment_ms),
            "problems": len(each.losses),
            "first": each.losses[0],
        }
        for each in findings.damaged_moments
    ]
    moved = [
        asdict(each) | {"reason": "restore point" if each.reason == "moment" else each.reason}
        for each in findings.moved_groups
    ]
    tables = (
        (
            "Partitions",
            ("topic", "partition", "source", "start", "end", "lost", "complete_until"),
            partitions,
        ),
        (
            "Records after the restore point, which are left out",
            ("topic", "partition", "records"),
            [asdict(each) for each in findings.left_out],
        ),
        (
            "Groups that are moved",
            ("group", "topic", "partition", "former_offset", "offset", "reason"),
            moved,
        ),
        (
            "Transactions that are torn, or may be",
            ("transactional_id", "certain", "count", "first", "last", *PARTITION_FIELDS),
            torn,
        ),
        (
            "Offsets that have expired since the loss",
            ("topic", "retention", "expired", "total"),
            expired,
        ),
        ("Deleted topics, which --deleted restores", ("topic", "topic_id", "deleted"), deleted),
        ("Restore points that are damaged", ("restore_point", "problems", "first"), damaged),
    )
    for title, columns, rows in tables:
        if rows:
            print_text(f"{title}:")
            print_rows(columns, rows)
            print_text()


def show_summary(result: Restore) -> None:
    findings = result.findings
    found = ", ".join(
        counted(count, "ACL" if name == "acls" else name.removesuffix("s"))
        for name, count in findings.counts.items()
    )
    times = {
        "restore_point": time_text(findings.moment_ms) or "none",
        "metadata_of": time_text(findings.metadata_ms),
        "complete_until": time_text(findings.complete_ms),
    }
    print_pairs({"former_cluster": findings.former_cluster_id, **times, "found": found})
    for loss in findings.losses:
        print_text(f"lost: {loss}")
    for notice in findings.notices:
        print_text(f"note: {notice}")


def show_next_steps(result: Restore, options: RestoreOptions) -> None:
    is_for_machines = options.voters is not None
    print_text()
    if result.cluster_id is None:
        needs = []
        if result.findings.losses:
            needs.append("--accept-loss")
        needs += result.needed_choices
        hint = f"; a restore would need {', and '.join(needs)}" if needs else ""
        print_text(f"nothing was changed{hint}")
        return

    relation = "has taken over" if options.takes_over else "only reads"
    if options.download:
        relation = "does not use"
    print_text(f"restored as the cluster {result.cluster_id}, which {relation} the archive")
    if is_for_machines:
        print_text(
            "Move the directory of each node to its machine. It may have another path there. "
            "Then start all nodes:"
        )
    for line in result.start_commands:
        print_text(line if is_for_machines else f"start with: {line}")
