"""`raftlog groups retry-dead-letters`, `dismiss-dead-letters` and `skip-record`."""

from __future__ import annotations

from dataclasses import asdict
from itertools import islice
from typing import Annotated, Final

import typer

from raftlog.base.ids import TopicPartition
from raftlog.base.text.display import counted, printable
from raftlog.clients.admin.connected import connect
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.records.dead_letters.admin import DeadLetterAdmin

from ...command import CommandSession, command
from ...exits import EXIT_FAILED
from ...options import GroupArgument, YesOption
from ...overtaking import confirm_order_risks
from ...terminal.output import confirm, print_error, print_json, print_text
from .command import app

LISTED_MAX: Final = 20
VALUE_BYTES_MAX: Final = 60


@command(app, "retry-dead-letters", "groups retry-dead-letters billing")
def retry(
    session: CommandSession,
    name: GroupArgument,
    yes: YesOption = False,
) -> int:
    """Give a group the queue jobs again that it has given up.

    They go to the topic retry.GROUP.TOPIC, which raftlog.work reads, so no other group gets them.
    Each dead letter is retried once, even if you interrupt or repeat this command.

    If later records follow them, ordered workers get them out of order. The command says so first,
    with the steps that keep the order, and asks. Without a terminal, it then needs --yes.
    """
    # These imports load the protocol, which is slow.
    from raftlog.clients.records.dead_letters.letters import open_letters
    from raftlog.clients.records.dead_letters.overtaking import retry_risks

    with Brokers(session) as brokers:
        confirm_order_risks(retry_risks(brokers, open_letters(brokers, name)), yes=yes)
        result = connect(DeadLetterAdmin, brokers).retry_dead_letters(name, force=True)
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
def dismiss(
    session: CommandSession,
    name: GroupArgument,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", "-n", help="Only show the open letters.")
    ] = False,
    yes: YesOption = False,
) -> None:
    """Give up the dead letters of a group for good.

    This dismisses all open letters, so retry them first. It lists the first 20 before it asks.
    They stay in their topic, but doctor and retry-dead-letters ignore them.
    """
    # These imports load the protocol, which is slow.
    from raftlog.base.protocol.letter_headers import failure_in
    from raftlog.clients.records.dead_letters.letters import open_letters

    with Brokers(session) as brokers:
        letters = open_letters(brokers, name)  # Letters that arrive from now on stay open.
        count = sum(1 for _ in letters)
        subject = f"{counted(count, 'dead letter')} of group {name}"
        if not session.as_json:
            for letter in islice(letters, LISTED_MAX):
                value = (letter.value or b"(no value)")[:VALUE_BYTES_MAX].decode(errors="replace")
                place = f"{letter.topic}-{letter.partition} offset {letter.offset}"
                print_text(f"{place}: {printable(value)}")
                exception, host = failure_in(letter.headers)
                if exception:
                    print_text(printable(f"  failed on {host}: {exception}"))
            if count > LISTED_MAX:
                print_text(f"and {count - LISTED_MAX} more")
        if not dry_run:
            confirm(f"Never retry {subject}?", yes=yes or not count)
            letters.close_all()
    if session.as_json:
        print_json({"group": name, "count": count, "dry_run": dry_run})
    else:
        print_text(f"{'would dismiss' if dry_run else 'dismissed'} {subject}")


@command(app, "skip-record", "groups skip-record devices --topic events --partition 3 --offset 17")
def skip(
    session: CommandSession,
    name: GroupArgument,
    topic: Annotated[
        str, typer.Option("--topic", "-t", metavar="TOPIC", help="The record's topic.")
    ],
    partition: Annotated[
        int, typer.Option("--partition", "-p", min=0, metavar="NUMBER", help="Its partition.")
    ],
    offset: Annotated[
        int, typer.Option("--offset", min=0, max=2**63 - 1, metavar="OFFSET", help="Its offset.")
    ],
) -> None:
    """Skip the record that holds up ordered workers.

    Its worker makes it a dead letter, and continues with the next record. The workers can keep
    running. doctor prints this command for a partition that is held up.
    """
    from raftlog.pipelines.job_state.skips import (  # It loads the protocol.
        request_skip,
        wait_until_passed,
    )

    key = TopicPartition(topic, partition)
    with Brokers(session) as brokers:
        request_skip(brokers, name, key, offset)
        has_passed = wait_until_passed(brokers, name, key, offset)
    if session.as_json:
        print_json({"group": name, **key._asdict(), "offset": offset, "passed": has_passed})
    elif has_passed:
        print_text(f"group {name} has passed offset {offset} of {key}")
    else:
        print_text(
            f"group {name} will skip offset {offset} of {key} when a worker has that partition, "
            "and is not running the record. `raftlog docs rights` lists the rights that it needs"
        )
