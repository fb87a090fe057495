"""The shared part of `configs set`, `configs unset` and `topics alter`.

A change that may give up stored records or archived data is shown and confirmed first.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Final

from raftlog.base.dead_letters import TOPIC_NAME
from raftlog.clients.admin.config_losses import archived_losses, record_losses
from raftlog.clients.admin.configs import ConfigAdmin
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.dead_letter_topics import dead_letter_problem
from raftlog.clients.admin.queries.configs import (
    APPEND,
    DELETE,
    SET,
    SUBTRACT,
    Change,
    Resource,
)
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from .command import CommandSession
from .outcomes import Outcome, report
from .terminal.output import confirm, print_remark, print_warning

OPERATION_NAMES: Final = ("set", "unset", "append", "subtract")


def change(
    session: CommandSession,
    resources: Sequence[Resource],
    changes: Sequence[Change],
    *,
    validate_only: bool,
    yes: bool,
) -> int:
    """Make the same changes to resources of one kind, and report the results."""
    given = {
        operation: {each.name: each.value or "" for each in changes if each.operation == operation}
        for operation in (SET, DELETE, APPEND, SUBTRACT)
    }
    failed: dict[str, ClientError] = {}
    with Brokers(session) as brokers:
        losses = archived_losses(brokers, resources, changes)
        if not yes:  # Counting takes requests for each topic.
            losses += record_losses(brokers, resources, changes)
        for line in losses:
            print_warning(line)
        if losses and not validate_only:
            confirm("Give this up?", yes=yes)
        unknown = connect(ConfigAdmin, brokers, warn=print_remark).alter_configs(
            resources[0].kind,
            [resource.fields["name"] for resource in resources],
            configs=given[SET],
            unset=list(given[DELETE]),
            append=given[APPEND],
            subtract=given[SUBTRACT],
            validate_only=validate_only,
            on_error=failed.__setitem__,
        )
        if not failed and (topic := given[SET].get(TOPIC_NAME)):
            _check_dead_letter_topic(brokers, topic, resources[0].fields["name"])
    for name in unknown:
        print_warning(f"raftlog: there is no config {name!r}; check its spelling")
    made = [
        {"name": each.name, "operation": OPERATION_NAMES[each.operation], "value": each.value}
        for each in changes
    ]
    verb = "could alter" if validate_only else "altered"
    return report(
        session,
        [
            Outcome(str(resource), resource.fields, failed.get(resource.fields["name"]))
            for resource in resources
        ],
        done="altered",
        line=lambda outcome: (
            f"{verb} {outcome.subject}: {', '.join(each.name for each in changes)}"
        ),
        summary={"changes": made, "validate_only": validate_only},
    )


def _check_dead_letter_topic(brokers: Brokers, topic: str, group: str) -> None:
    # The change has succeeded, even if this user may not see the topic or the brokers.
    with contextlib.suppress(ClientError):
        if problem := dead_letter_problem(brokers, topic, group=group):
            print_warning(f"raftlog: {problem.reason}; to fix it: {problem.command}")
