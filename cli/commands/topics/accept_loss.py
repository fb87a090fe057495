"""`raftlog topics accept-loss`: let consumers skip damaged records that can't be repaired.

The command shows the offsets first. It then refuses if an intact copy may still exist, unless
--force is given. Last it asks, and gives up the records that it has shown.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict
from typing import Annotated

import typer

from raftlog.base.text.display import counted
from raftlog.clients.admin.arguments import choose
from raftlog.clients.admin.damage_results import COMPACTED_LOSS, Loss
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from ...command import CommandSession, command
from ...completion import complete_topic
from ...options import YesOption
from ...terminal.damage_table import print_damage
from ...terminal.output import confirm, print_json, print_text, print_warning
from .command import app


@command(app, "accept-loss", "topics accept-loss orders:0", "topics accept-loss orders --dry-run")
def accept_loss(
    session: CommandSession,
    partitions: Annotated[
        list[str],
        typer.Argument(
            metavar="TOPIC[:PARTITIONS]...",
            help="Topics or partitions, such as orders or orders:0,2-4.",
            autocompletion=complete_topic,
        ),
    ],
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Also if a copy may still exist, for example on a broker that is down."
        ),
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the offsets.")] = False,
    yes: YesOption = False,
) -> None:
    """Give up damaged records of which no intact copy is left, so that readers pass their offsets.

    It shows the offsets and asks first. In a compacted topic, an older value or a deleted key may
    come back.
    """
    from raftlog.clients.admin.losses import accept, find_loss, refuse_doubts

    with Brokers(session) as brokers:
        loss = find_loss(brokers, choose(brokers, partitions))
        if not loss.damage and loss.doubts:
            raise ClientError(f"no damage is known, but {'; '.join(loss.doubts)}")
        show(session, loss)
        is_wanted = bool(loss.damage) and not dry_run
        if is_wanted and not force:
            refuse_doubts(loss, force_option="--force")
        if any(found.needs_whole_copy for found in loss.damage):
            warn_of_archive(brokers)
        for doubt in loss.doubts:
            print_warning(f"Warning: {doubt}.")
        if is_wanted:
            confirm("Give up the damaged records at these offsets for good?", yes=yes)
            accept(brokers, loss, force=force)

    if session.as_json:
        print_json(
            {
                "accepted": is_wanted,
                "damage": list(map(asdict, loss.damage)),
                "doubts": list(loss.doubts),
            }
        )
    elif is_wanted:
        names = {(found.topic, found.partition) for found in loss.damage}
        print_text(f"readers now pass the lost offsets of {counted(len(names), 'partition')}")


def warn_of_archive(brokers: Brokers) -> None:
    """Warn that the archive may still have the records, if the cluster has an archive.

    A compacted log is repaired only from another replica, never from the archive.
    """
    from raftlog.clients.admin.queries.archive import archive_reports

    with suppress(ClientError):  # A broker that is down must not prevent --force.
        for report in filter(None, archive_reports(brokers).values()):
            print_warning(
                f"The archive {report.url} may have these records, "
                "and a later upload replaces them. "
                "Save them first: see 'When no copy is left' in `raftlog docs failed-disk`."
            )
            return


def show(session: CommandSession, loss: Loss) -> None:
    if not session.as_json:
        if loss.damage:
            print_damage(loss.damage)
        else:
            print_text("the brokers know of no damaged offsets; `raftlog cluster scrub` checks")
    if any(found.needs_whole_copy for found in loss.damage):
        print_warning(COMPACTED_LOSS)
