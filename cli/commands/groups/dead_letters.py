"""`raftlog groups retry-dead-letters` and `dismiss-dead-letters`."""

from __future__ import annotations

from dataclasses import asdict

from raftlog.admin.connected import connect
from raftlog.records.dead_letters.admin import DeadLetterAdmin
from raftlog.text.display import counted

from ...command import CommandSession, command
from ...exits import EXIT_FAILED
from ...options import GroupArgument, YesOption
from ...terminal.output import confirm, print_error, print_json, print_text
from .command import app


@command(app, "retry-dead-letters", "groups retry-dead-letters billing")
def retry(session: CommandSession, name: GroupArgument) -> int:
    """Give a share group the jobs again that it has given up.

    They go to the topic retry.GROUP.TOPIC, which raftlog.work reads, so no other group gets them.
    Each dead letter is retried once, even if you interrupt or repeat this command.
    """
    with connect(DeadLetterAdmin, session) as admin:
        result = admin.retry_dead_letters(name)
    if session.as_json:
        print_json({"group": name, **asdict(result)})
    else:
        where = f" in {', '.join(result.topics)}" if result.topics else ""
        print_text(f"retried {counted(result.count, 'dead letter')} of group {name}{where}")
    if not result.lost:
        return 0
    print_error(
        f"{counted(result.lost, 'job')} can't be retried: the original was deleted, "
        "and the dead letter has no copy (errors.deadletterqueue.copy.record.enable)"
    )
    return EXIT_FAILED


@command(app, "dismiss-dead-letters")
def dismiss(session: CommandSession, name: GroupArgument, yes: YesOption = False) -> None:
    """Give up the dead letters of a share group for good.

    They stay in their topic, but doctor and retry-dead-letters ignore them.
    """
    confirm(f"Never retry the dead letters that group {name} has now?", yes=yes)
    with connect(DeadLetterAdmin, session) as admin:
        count = admin.dismiss_dead_letters(name)
    if session.as_json:
        print_json({"group": name, "count": count})
    else:
        print_text(f"dismissed {counted(count, 'dead letter')} of group {name}")
