"""Decides whether `consume` may join a group.

A new member takes records that the other members never get. So it joins only its own kind, which it
recognises by the client id: commands share a group with commands, and the instances of a program
that calls `Admin.consume` share one with each other.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftlog.base.codes import Code
from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.display import counted
from raftlog.base.text.spelling import Spelling, as_option
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.deadlines import until
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.connection.wire import CLIENT_ID

# The modules for groups are imported late, so that a reader without a group starts sooner.
if TYPE_CHECKING:
    from raftlog.clients.admin.group_results import Member

COMMAND_CLIENT_ID: Final = "raftlog-consume"
LOOKUP_S_MAX: Final = 5.0  # For the members of the group.


@dataclass(frozen=True, kw_only=True)
class Joining:
    """Who wants to join which group."""

    group: str
    is_shared: bool
    client_id: str | None  # None for the usual one.
    is_forced: bool  # Join also beside the members of an application.


def check_group(brokers: Brokers, joining: Joining, spell: Spelling) -> None:
    """Raise Refused if the group belongs to a job, or to an application that is running."""
    from raftlog.clients.admin.job_groups import OTHER_GROUP, refuse_job_group
    from raftlog.clients.admin.queries.groups import commits_of, is_ordered

    group = joining.group
    commits = {}
    members: tuple[Member, ...] = ()
    with suppress(ClientError):  # The member waits for its coordinator, and explains a refusal.
        if not joining.is_shared:
            commits = commits_of(brokers, group)
        if not joining.is_forced:
            members = _members_of(brokers, joining)
    if not joining.is_shared:
        refuse_job_group(brokers, group, commits.values(), advice=OTHER_GROUP)

    own_ids = {COMMAND_CLIENT_ID}
    # Ordered workers have the usual client id, too.
    if joining.client_id is None and not is_ordered(commits):
        own_ids.add(CLIENT_ID)
    if others := [member for member in members if member.client_id not in own_ids]:
        first = others[0]
        force = "--force" if spell is as_option else "force=True"
        raise Refused(
            Code.NON_EMPTY_GROUP,
            f"group {group} is in use: it has {counted(len(others), 'member')} of an application "
            f"(client {first.client_id!r} on {first.host.lstrip('/')}), which would never get the "
            f"records that are read here. Read without a group, or join it anyway with {force}",
        )


def _members_of(brokers: Brokers, joining: Joining) -> tuple[Member, ...]:
    from raftlog.clients.admin.queries.groups import SHARE, describe_groups

    group = joining.group
    with until(monotonic_s() + LOOKUP_S_MAX):
        found = describe_groups(brokers, [group], {group: SHARE} if joining.is_shared else {})
    return found[group].members if group in found else ()
