"""`raftlog http`: write the bodies of HTTP requests into topics."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftlog.base.extras import needed_for, require
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.pipelines.jobs.runtime.job_file import NAME
from raftlog.pipelines.jobs.runtime.work import OnReport, Service, Task, Work, work_id_of

from ..command import CommandSession, command
from ..options import PartitionerOption, option
from ..terminal.output import print_json, print_text, print_warning
from ..work import ReportPrinter, as_plain_command

if TYPE_CHECKING:
    from raftlog.pipelines.jobs.http.input import HttpInput

SECRET_HELP: Final = (
    "A file with the tokens, or with the secrets for --verify, one a line. "
    "Default: the variable RAFTLOG_HTTP_SECRET."
)


def register(app: typer.Typer) -> None:
    command(
        app,
        "http",
        "http clicks logs --port 8082",
        "http clicks --objects --origin https://shop.example --listen 0.0.0.0 --public",
        "http payments --port 8083 --verify stripe --secret-file stripe.secret",
    )(as_plain_command(http))


def http(
    session: CommandSession,
    topics: Annotated[
        list[str],
        typer.Argument(
            metavar="TOPIC...", help="The topics that senders may write. Missing ones are created."
        ),
    ],
    port: Annotated[
        int, typer.Option("--port", min=0, max=65535, help="The port for senders. 0: any free one.")
    ] = 8082,
    listen: Annotated[
        str,
        typer.Option("--listen", metavar="ADDRESS", help="The address for senders; 0.0.0.0: all."),
    ] = "127.0.0.1",
    objects: Annotated[
        bool,
        option("--objects", None, "Store only JSON objects: decode forms, and refuse all else."),
    ] = False,
    key: Annotated[
        str | None, option("--key", "FIELD", "Take each record's key from this field of its JSON.")
    ] = None,
    partitioner: PartitionerOption = None,
    keep_header: Annotated[
        list[str] | None,
        option("--keep-header", "NAME", "Copy this HTTP header into the records. Repeatable."),
    ] = None,
    origin: Annotated[
        list[str] | None, option("--origin", "URL", "Let the pages of this site write. Repeatable.")
    ] = None,
    verify: Annotated[
        str | None,
        option("--verify", "SENDER", "Check signatures of webhooks: github, stripe or standard."),
    ] = None,
    secret_file: Annotated[Path | None, option("--secret-file", "FILE", SECRET_HELP)] = None,
    public: Annotated[
        bool, option("--public", None, "Let everybody who reaches the port write, without a token.")
    ] = False,
    certificate: Annotated[
        Path | None,
        option(
            "--certificate", "FILE", "Use HTTPS, with the key and the certificate in this PEM file."
        ),
    ] = None,
    name: Annotated[
        str | None, option("--name", "NAME", "Its name in `raftlog jobs`. Default: http-TOPIC.")
    ] = None,
) -> Task:
    """Write the bodies of HTTP requests into topics, until Ctrl-C.

    Senders POST to /topics/TOPIC. 200 means that all records are acknowledged. 4xx means that the
    request is wrong, and nothing was written. After 503, send the request again.
    """
    require("raftlog http", extra="http")
    with needed_for("raftlog http", extra="http"):
        from raftlog.pipelines.jobs.http.input import HttpInput
        from raftlog.pipelines.jobs.http.options import HttpOptions
    if name is not None and not NAME.fullmatch(name):
        raise InvalidArgument("--name takes up to 200 letters, digits, `.`, `_` and `-`")
    options = HttpOptions(
        topics=tuple(dict.fromkeys(topics)),
        host=listen,
        port=port,
        has_only_objects=objects,
        key_field=key,
        partitioner=partitioner,
        kept_headers=keep_header or (),
        origins=origin or (),
        verify=verify,
        secret_file=secret_file and secret_file.absolute(),
        is_public=public,
        certificate=certificate and certificate.absolute(),
    )
    served = HttpInput(session, options, warn=print_warning)

    @contextmanager
    def open_work() -> Iterator[Work]:
        for topic in served.prepare():
            print_text(f"created the topic {topic}", file=sys.stderr)
        yield partial(_serve, session, served)

    return Task(
        session,
        open=open_work,
        check=served.check,
        name=name,
        default_name=f"http-{topics[0]}",
        work_id=work_id_of(sorted(options.topics), verify),
        origin=options.url(port),
        targets=options.topics,
        service=Service(options.instance, served.answering),
    )


def _serve(
    session: CommandSession, served: HttpInput, is_stopped: Callable[[], bool], report: OnReport
) -> None:
    topics = served.options.topics
    with served.accepting() as url:
        if session.as_json:
            print_json({"url": url})
        else:
            print_text(f"writing to {', '.join(topics)}: {url}/topics/{topics[0]}")
        sys.stdout.flush()  # A program that has started it waits for this line.
        served.watch(is_stopped, ReportPrinter("input", report).show)
