"""`raftlog cluster can-stop`: whether a node can stop without costing the cluster anything."""

from __future__ import annotations

import math
from typing import Annotated

import typer

from raftlog.clients.admin.cluster import ClusterAdmin
from raftlog.clients.admin.connected import connect

from ...command import CommandSession, command
from ...completion import complete_broker
from ...exits import EXIT_FAILED, EXIT_OK
from ...terminal.output import print_json, print_text
from ...terminal.waiting import waiting
from .command import app


@command(app, "can-stop", "cluster can-stop 2", "cluster can-stop 2 --wait")
def can_stop(
    session: CommandSession,
    node_ids: Annotated[
        list[int],
        typer.Argument(
            metavar="NODE...",
            min=0,
            help="The id of a broker or controller, or those of several that stop together.",
            autocompletion=complete_broker,
        ),
    ],
    wait: Annotated[
        bool,
        typer.Option("--wait", help="Wait until the answer is yes, unless waiting can't help."),
    ] = False,
) -> int:
    """Say whether a node can stop now without costing the quorum, a leader or a minimum ISR.

    The exit status is 0 only for yes. It is 1 for no, and if the cluster can't tell. The command
    stops nothing.
    """
    with connect(ClusterAdmin, session) as admin, waiting("asking the nodes") as change:
        verdict = admin.can_stop(
            node_ids,
            wait_s=math.inf if wait else 0,
            on_wait=lambda last: change(f"waiting: {last.headline}: {last.costs[0].text}"),
        )
    if session.as_json:
        costs = [
            {
                "kind": cost.kind,
                "text": cost.text,
                "is_lasting": cost.is_lasting,
                "partitions": [
                    {"topic": topic, "partition": index} for topic, index in cost.partitions
                ],
            }
            for cost in verdict.costs
        ]
        print_json({"nodes": list(verdict.nodes), "can_stop": bool(verdict), "costs": costs})
    else:
        print_text(verdict.headline + ("" if verdict else ":"))
        for cost in verdict.costs:
            print_text(f"  {cost.text}")
        if not verdict.can_waiting_help:
            print_text("Waiting does not help: see `raftlog docs rolling-restart`.")
    return EXIT_OK if verdict else EXIT_FAILED
