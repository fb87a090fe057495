"""`raftlog mirror`: copy topics from one cluster to another, and promote them."""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import closing, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftlog.base.text.display import counted
from raftlog.base.text.numbers import parse_size
from raftlog.clients.admin.checked_calls import seconds_of
from raftlog.clients.admin.queries.configs import value_of
from raftlog.clients.admin.queries.partitions import is_pattern
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.default_cluster import choose_cluster
from raftlog.clients.connection.errors import InvalidArgument, as_invalid_argument
from raftlog.clients.connection.pairs import parse_pairs
from raftlog.clients.connection.profiles import read_profiles
from raftlog.clients.connection.session import Session
from raftlog.pipelines.jobs.mirror.options import INTERVAL_S_DEFAULT, MirrorOptions
from raftlog.pipelines.jobs.runtime.work import (
    Decisions,
    MissingSource,
    OnReport,
    OtherSource,
    Task,
    Work,
    WorkReport,
    work_id_of,
)

from ..command import CommandSession, command
from ..common_options import CLUSTER_CHOICE
from ..exits import EXIT_FAILED, EXIT_INTERRUPTED, EXIT_OK
from ..options import YesOption, option, refuse_given
from ..terminal.output import confirm, print_json, print_text, print_warning
from ..work import Action, CatchUpBar, ReportPrinter, as_plain_command

if TYPE_CHECKING:
    from raftlog.pipelines.jobs.mirror.promotion import Promotion

PROMOTE: Final = "promote"
INTERVAL_S_MAX: Final = 3600


def register(app: typer.Typer) -> None:
    command(
        app,
        "mirror",
        "mirror --from old --to new 'orders.*' --groups --schemas --acls",
        "mirror promote --from old --to new",
        "mirror --from edge --to centre readings --prefix site1. --rate 64KiB",
        "mirror --from 127.0.0.1:19092 --to 127.0.0.1:9092 orders --as orders.old --until-end",
        is_local=True,
        unused=CLUSTER_CHOICE,
    )(as_plain_command(mirror))


def mirror(
    session: CommandSession,
    patterns: Annotated[
        list[str],
        typer.Argument(
            metavar="[promote] TOPIC...",
            help="Topics of the source, or patterns such as 'orders.*'.",
        ),
    ],
    target: Annotated[str, option("--to", "CLUSTER", "The target: a profile, or HOST:PORT.")],
    source: Annotated[
        str | None, option("--from", "CLUSTER", "The source: a profile, or HOST:PORT.")
    ] = None,
    source_config: Annotated[
        Path | None, option("--from-config", "FILE", "The client properties of the source.")
    ] = None,
    target_config: Annotated[
        Path | None, option("--to-config", "FILE", "The client properties of the target.")
    ] = None,
    excluded: Annotated[
        list[str] | None,
        option("--exclude", "TOPIC", "Leave out this topic or pattern. Can be repeated."),
    ] = None,
    groups: Annotated[bool, option("--groups", None, "Also copy the offsets of groups.")] = False,
    acls: Annotated[bool, option("--acls", None, "Also copy the ACLs of the topics.")] = False,
    schemas: Annotated[
        bool, option("--schemas", None, "Also copy all schemas, with their ids.")
    ] = False,
    source_registry: Annotated[
        str | None, option("--from-registry", "URL", "The source's schema registry.")
    ] = None,
    target_registry: Annotated[
        str | None, option("--to-registry", "URL", "The target's schema registry.")
    ] = None,
    deletions: Annotated[
        bool, option("--deletions", None, "Delete records on the target when the source does.")
    ] = False,
    prefix: Annotated[
        str | None, option("--prefix", "TEXT", "Put this before the names on the target.")
    ] = None,
    new_name: Annotated[
        str | None, option("--as", "TOPIC", "The name of a single topic on the target.")
    ] = None,
    into: Annotated[
        str | None,
        option("--into", "TOPIC", "Add the records to this topic, with new offsets."),
    ] = None,
    topic_config: Annotated[
        list[str] | None,
        option(
            "--topic-config",
            "NAME=VALUE",
            "A config of the target's topics that overrides the source's. Can be repeated.",
        ),
    ] = None,
    rate: Annotated[
        str | None, option("--rate", "SIZE", "Copy at most this much per second, such as 1MiB.")
    ] = None,
    interval: Annotated[
        float,
        option("--interval", "SECONDS", "How often to look for topics, configs and groups."),
    ] = INTERVAL_S_DEFAULT,
    until_end: Annotated[
        bool, option("--until-end", None, "End when the records that exist now are copied.")
    ] = False,
    accept_loss: Annotated[
        bool, option("--accept-loss", None, "Continue topics that have stopped at a loss.")
    ] = False,
    force: Annotated[
        bool, option("--force", None, "With promote: the source is gone, so do not ask it.")
    ] = False,
    yes: YesOption = False,
) -> Task | Action:
    """Copy topics from any Kafka cluster, each committed record once and at its own offset.

    It runs until it is stopped, unless --until-end is given. Consumers can read the target's topics
    at any time. They refuse producers until `raftlog mirror promote`, which waits until nothing is
    missing, and copies the groups a last time.

    With --into, or if the target is not raftlog, the records get new offsets. `raftlog docs
    mirror-reference` has the details.
    """
    is_promotion = patterns[0] == PROMOTE
    topics = tuple(patterns[1:] or ["*"]) if is_promotion else tuple(patterns)
    if is_promotion:
        given = {
            "--prefix": prefix,
            "--as": new_name,
            "--into": into,
            "--topic-config": topic_config,
        }
        refuse_given("is not an option of promote", given | {"--until-end": until_end})
    else:
        refuse_given("is only an option of promote", {"--force": force})
    if sum(name is not None for name in (prefix, new_name, into)) > 1:
        raise InvalidArgument("give only one of --prefix, --as and --into")
    if new_name is not None and (len(topics) > 1 or is_pattern(topics[0])):
        raise InvalidArgument("--as needs the name of one topic; --prefix renames several")
    if "" in (new_name, into):
        raise InvalidArgument("the name of the target's topic is empty")

    options = MirrorOptions(
        patterns=topics,
        excluded=tuple(excluded or ()),
        prefix=prefix or "",
        names={} if new_name is None else {topics[0]: new_name},
        into=into,
        topic_configs={
            name: value_of(name, text)
            for name, text in parse_pairs(topic_config, "--topic-config").items()
        },
        follows_deletions=deletions,
        copies_groups=groups,
        copies_acls=acls,
        copies_schemas=schemas,
        source_registry=source_registry,
        target_registry=target_registry,
        bytes_per_s_max=None if rate is None else _parse_rate(rate),
        interval_s=seconds_of(interval, "--interval", minimum=0.05, maximum=INTERVAL_S_MAX),
        until_end=until_end,
        accepts_loss=accept_loss,
    )
    target_session = _session_of(target, target_config, "--to", session)
    if force:
        return partial(_promote_by_force, session, target_session, options, yes=yes)
    if source is None:
        other_way = ", or give --force if it is lost" if is_promotion else ""
        raise InvalidArgument(f"name the source with --from{other_way}")
    source_session = _session_of(source, source_config, "--from", session)
    if is_promotion:
        return partial(_promote, session, source_session, target_session, options)

    def open_with(decisions: Decisions) -> nullcontext[Work]:
        decided = replace(options, decisions=decisions)
        return nullcontext(partial(_copy, session, source_session, target_session, decided))

    check = partial(_check, source_session, target_session, options)
    return Task(
        target_session,
        open=lambda: open_with(Decisions()),
        open_with=open_with,
        check=check,
        origin=source_session.bootstrap_servers,
        default_name=f"mirror-{options.target_name(min(topics))}".rstrip("*.-_"),
        work_id=_work_id(source_session.bootstrap_servers, options),
        targets=tuple(map(options.target_name, topics)),
        shares_target=into is not None,
        source=OtherSource(source_session, options.matches),
        measure=partial(_measure, source_session, target_session, options),
    )


def _measure(
    source: Session, target: Session, options: MirrorOptions, complete_ms: int
) -> WorkReport:
    from raftlog.pipelines.jobs.mirror.paused import measure_source

    return measure_source(source, target, options, complete_ms)


def _work_id(source: str, options: MirrorOptions) -> str:
    # Many edges may run the same command, each with its own cluster at this address.
    is_local = any(name in source for name in ("localhost", "127.0.0.1", "[::1]"))
    host = socket.gethostname() if is_local else None
    topics = sorted((each, options.target_name(each)) for each in options.patterns)
    return work_id_of(host, source, topics, sorted(options.excluded))


def _parse_rate(text: str) -> int:
    with as_invalid_argument("--rate:"):
        size_bytes = parse_size(text.removesuffix("/s"))
    if size_bytes <= 0:
        raise InvalidArgument("--rate must be more than 0")
    return size_bytes


def _session_of(cluster: str, config: Path | None, flag: str, common: Session) -> Session:
    """Return the session of a profile or an address.

    The default login of other commands is not used: it belongs to at most one of the two clusters.
    """
    is_address = cluster not in read_profiles().by_name and ":" in cluster
    servers = cluster
    profile = None if is_address or config else cluster
    if not is_address:
        try:
            servers, config, _ = choose_cluster(None, config, cluster)
        except InvalidArgument as error:
            raise InvalidArgument(f"{flag} needs HOST:PORT or a profile: {error}") from None
    return Session(
        str(servers),
        timeout_s=common.timeout_s,
        config=config,
        config_argument=f"{flag}-config",
        config_profile=profile,
    )


def _check(source: Session, target: Session, options: MirrorOptions) -> list[str]:
    from raftlog.pipelines.jobs.mirror.checks import check_mirror, no_match_text

    problems = check_mirror(source, target, options)
    if problems == [no_match_text(options)]:
        raise MissingSource(problems[0], options.patterns)
    return problems


def _copy(
    session: CommandSession,
    source: Session,
    target: Session,
    options: MirrorOptions,
    is_stopped: Callable[[], bool],
    report: OnReport,
) -> int:
    from raftlog.base.system.memory import share_heap
    from raftlog.pipelines.jobs.mirror.mirror import Mirror

    # Each broker has a thread. Between clusters of three nodes, this saves 40 of 120 MiB.
    share_heap()
    view = ReportPrinter("mirror", report)
    is_done = Mirror(source, target, options, say=view.say).run(is_stopped, view.show)
    if session.as_json:
        print_json({"records": view.copied_count, "complete": is_done})
    else:
        print_text(f"copied {counted(view.copied_count, 'record')}")
    return EXIT_INTERRUPTED if options.until_end and not is_done else EXIT_OK


def _promote(
    session: CommandSession, source: Session, target: Session, options: MirrorOptions
) -> int:
    from raftlog.pipelines.jobs.mirror.promotion import promote

    with Brokers(source) as old, Brokers(target) as new, closing(CatchUpBar()) as bar:
        view = ReportPrinter("mirror", bar.show)
        result = promote(old, new, options, say=view.say, report=view.show)
    _print_promotion(session, target, result)
    return EXIT_FAILED if result.missing else EXIT_OK


def _promote_by_force(
    session: CommandSession, target: Session, options: MirrorOptions, *, yes: bool
) -> int:
    from raftlog.pipelines.jobs.mirror.promotion import promote_by_force

    def ask(planned: Promotion) -> None:
        topics = ", ".join(planned.topics) or "no topic"
        for text in () if yes else planned.notes:
            print_warning(text)
        confirm(f"Promote {topics}, without the records that only the source has?", yes=yes)

    with Brokers(target) as brokers:
        _print_promotion(session, target, promote_by_force(brokers, options, confirm=ask))
    return EXIT_OK


def _print_promotion(session: CommandSession, target: Session, result: Promotion) -> None:
    if session.as_json:
        ends = [
            {"topic": key.topic, "partition": key.partition, "end_offset": offset}
            for key, offset in sorted(result.ends.items())
        ]
        texts = {"groups": result.groups, "missing": result.missing, "notes": result.notes}
        print_json({"partitions": ends, **texts})
        return
    print_text(f"promoted {', '.join(result.topics) or 'no topic'}")
    if result.groups:
        print_text(f"copied the offsets of {', '.join(result.groups)}")
    for text in result.missing:
        print_warning(text)
    for text in result.notes:
        print_text(f"note: {text}")
    print_text(
        f"next: start the clients with bootstrap.servers={target.bootstrap_servers}, "
        "and remove these topics from their mirror or job"
    )
