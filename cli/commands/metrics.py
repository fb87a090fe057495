"""`raftlog metrics`: a Grafana dashboard, and the findings of the doctor for Prometheus."""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from raftlog.clients.connection.errors import file_errors
from raftlog.ops.local.monitoring.grafana import dashboard_json
from raftlog.ops.local.monitoring.prometheus import DOCTOR_PORT

from ..command import CommandSession, command
from ..common_options import CLUSTER_OPTIONS, ignores
from ..terminal.output import print_error, print_json, print_text
from .console import address_of, listening

app = typer.Typer(help="Watch the cluster with Prometheus and Grafana.", no_args_is_help=True)


@app.command("dashboard")
@ignores(*CLUSTER_OPTIONS, "as_json")
def dashboard(
    output: Annotated[
        Path | None,
        typer.Option(
            "--output", "-o", metavar="FILE", help="Write to this file instead of standard output."
        ),
    ] = None,
) -> None:
    """Write a dashboard that Grafana can import (Dashboards, New, Import).

    Prometheus must read the metrics of all nodes. `raftlog up` and `raftlog quorum init` write its
    configuration, with alerts, to the file prometheus.yml: in the folder `security` if there is
    one, else in the directory of the cluster or node.
    """
    text = json.dumps(dashboard_json(), indent=2)
    if output is None:
        print_text(text)
        return
    with file_errors(output):
        output.write_text(text + "\n", encoding="utf-8")


@command(app, "jobs", "metrics jobs", "metrics jobs --listen 0.0.0.0 -b kafka.example.com:9092")
def jobs(
    session: CommandSession,
    port: Annotated[
        int,
        typer.Option("--port", "-p", min=0, max=65535, help="The port; 0: any free one."),
    ] = DOCTOR_PORT,
    listen: Annotated[
        str,
        typer.Option("--listen", metavar="ADDRESS", help="The address to listen on; 0.0.0.0: all."),
    ] = "127.0.0.1",
    ignore: Annotated[
        list[str] | None,
        typer.Option(
            "--ignore", metavar="CHECK", help="Leave out a check, by its name. Can be repeated."
        ),
    ] = None,
    insecure: Annotated[
        bool,
        typer.Option("--insecure", help="Ask for no password, although the cluster has logins."),
    ] = False,
) -> None:
    """Serve the findings of `doctor` and the state of all jobs to Prometheus, until Ctrl-C.

    Run it beside Prometheus, so that it still answers when the machine of a node or a job is down.
    If the cluster has logins, the user `prometheus` must send the password of the nodes' metrics.
    It is taken from RAFTLOG_METRICS_PASSWORD, or from passwords.properties beside the client file.
    """
    from raftlog.ops.doctor.diagnosis import check_names
    from raftlog.ops.doctor.metrics import JobMetricsServer
    from raftlog.ops.local.security.metrics_password import metrics_password

    ignored = check_names(ignore or (), "--ignore")
    session = replace(session, shows_waiting=False)
    # Wrong client properties must fail now, and not at each scrape.
    _ = session.login
    password = None if insecure else metrics_password(session)
    with JobMetricsServer(
        listening(listen, port), session, warn=print_error, ignored=ignored, password=password
    ) as server:
        _, bound_port, *_ = server.socket.getsockname()
        address = address_of(listen, bound_port, key=None) + "metrics"
        if session.as_json:
            print_json({"address": address})
        else:
            print_text(f"The findings and the metrics of jobs are at {address}\nCtrl-C ends it.")
        sys.stdout.flush()
        with suppress(KeyboardInterrupt):
            server.serve_forever()
