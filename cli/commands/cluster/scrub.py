"""`raftlog cluster scrub`: lets the brokers check and repair their files now."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated, Any

import typer

from raftlog.base.text.display import counted, size_text
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.damage import DamageAdmin
from raftlog.clients.admin.damage_results import BrokerScrub, Scrub
from raftlog.clients.connection.errors import Interrupted

from ...command import CommandSession, command
from ...completion import complete_topic
from ...exits import EXIT_FAILED, EXIT_OK
from ...moves import showing_progress
from ...terminal.damage_table import print_damage
from ...terminal.output import print_error, print_json, print_text
from .command import app


@command(app, "scrub", "cluster scrub", "cluster scrub orders --json")
def scrub(
    session: CommandSession,
    topic: Annotated[
        str | None,
        typer.Argument(
            metavar="[TOPIC]",
            help="Only this topic. Default: all files.",
            autocompletion=complete_topic,
        ),
    ] = None,
) -> int:
    """Let all brokers check their files now, at full speed, and repair damage from other replicas.

    The exit status is 1 if damage is left, or if a broker could not be scrubbed. After Ctrl-C, the
    brokers continue.
    """
    try:
        with connect(DamageAdmin, session) as admin, showing_progress(session) as progress:
            result = admin.scrub(topic, progress=progress)
    except KeyboardInterrupt:
        raise Interrupted(
            "scrubs that have begun continue; `raftlog doctor` shows what they find"
        ) from None

    if session.as_json:
        brokers = [broker_row(broker) for broker in result.brokers]
        print_json(
            {
                "intact": result.is_intact,
                "brokers": brokers,
                "damage": list(map(asdict, result.damage)),
            }
        )
    else:
        show(result)
    for broker in result.brokers:
        if broker.error is not None:
            print_error(f"the scrub of broker {broker.broker} is not complete: {broker.error}")
    if any(found.is_open for found in result.damage):
        print_error("damage is left; `raftlog doctor` says what to do")
    return EXIT_OK if result.is_intact else EXIT_FAILED


def broker_row(broker: BrokerScrub) -> dict[str, Any]:
    return {
        "broker": broker.broker,
        "checked_bytes": broker.checked_bytes,
        "unlisted_count": broker.unlisted_count,
        "error": broker.error,
    }


def show(result: Scrub) -> None:
    """Print the damage, what prevents its repair, and a summary."""
    if result.damage:
        print_damage(result.damage)
        print_text()
    obstacles = [
        f"{found.topic}-{found.partition} on broker {found.broker}: {found.obstacle}"
        for found in result.damage
        if found.obstacle
    ]
    # Several damaged ranges of one replica can have the same obstacle.
    for line in dict.fromkeys(obstacles):
        print_text(line)
    for broker in result.brokers:
        if broker.unlisted_count:
            print_text(
                f"broker {broker.broker} has found {broker.unlisted_count:,} more: see its log"
            )

    size = size_text(sum(broker.checked_bytes for broker in result.brokers))
    complete_count = sum(broker.error is None for broker in result.brokers)
    open_count = sum(found.is_open for found in result.damage)
    repaired_count = sum(found.state in ("repaired", "rebuilt") for found in result.damage)
    summary = f"{repaired_count:,} repaired, {open_count:,} still damaged"
    if not result.damage:
        summary = f"no damage was found ({summary})"
    print_text(f"checked {size} on {counted(complete_count, 'broker')}: {summary}")
