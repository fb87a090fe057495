"""`raftlog metrics`: a Grafana dashboard for the metrics that the nodes serve to Prometheus."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from raftlog.client.errors import file_error
from raftlog.local.monitoring.grafana import dashboard_json

from ..common_options import needs_no_cluster
from ..terminal.output import print_text

app = typer.Typer(help="Watch the cluster with Prometheus and Grafana.", no_args_is_help=True)


@app.command("dashboard")
@needs_no_cluster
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
    try:
        output.write_text(text + "\n", encoding="utf-8")
    except OSError as error:
        raise file_error(output, error) from None
