"""The words for who has changed what, which the nodes' logs and the history share.

Names and values come from clients. `bounded` limits them before they are stored or sent, and
`escaped` keeps them from imitating another line or sending commands to a terminal.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftlog.base.protocol.history import ChangedValue, ClusterEvent, Kind
from raftlog.base.text.display import on_one_line
from raftlog.base.text.log_lines import one_line

TEXT_CHARS_MAX: Final = 255
LISTED_MAX: Final = 10  # One line names this many changes. More are only counted.
HIDDEN: Final = "[hidden]"  # It stands for a secret.


def bounded(text: str) -> str:
    """Return at most TEXT_CHARS_MAX characters of a client's text, as valid Unicode."""
    if len(text) > TEXT_CHARS_MAX:
        text = text[: TEXT_CHARS_MAX - 3] + "..."
    return text.encode(errors="replace").decode()


def escaped(text: str) -> str:
    """Return the text on one line, without characters that control its display."""
    return one_line(on_one_line(text))


def user_of(principal: str) -> str:
    """Return a principal as the commands name it: `User:anna` is `anna`."""
    return bounded(principal.removeprefix("User:"))


def requester_text(*, user: str, address: str | None, client_id: str | None) -> str:
    """Return words such as `user "anna" at 10.0.0.7, client id "billing"`."""
    return f"user {_quoted(user)} at {escaped(address or '')}, client id {_quoted(client_id or '')}"


def changes_text(event: ClusterEvent) -> str:
    """Return the `changes` of an event in words."""
    text_of = _acl_text if event.kind == Kind.ACLS else _value_text
    shown = [text_of(change) for change in event.changes[:LISTED_MAX]]
    return escaped(listed(shown, count=len(event.changes)))


def owner_text(event: ClusterEvent) -> str:
    """Return whose configs an event is about."""
    if event.topic is not None:
        return f"topic {event.topic}"
    if event.group is not None:
        return f"group {escaped(bounded(event.group))}"
    return "all nodes" if event.node is None else f"node {event.node}"


def listed(shown: Sequence[str], *, count: int) -> str:
    """Join the first of `count` items, and count the others."""
    rest = f" and {count - len(shown):,} more" if count > len(shown) else ""
    return ", ".join(shown) + rest


def _quoted(text: str) -> str:
    return '"' + escaped(text.replace("\\", "\\\\").replace('"', '\\"')) + '"'


def _acl_text(change: ChangedValue) -> str:
    verb = "removed" if change.after is None else "added"
    return f"an ACL is {verb}: {change.after or change.before} {change.name}"


def _value_text(change: ChangedValue) -> str:
    before = change.before or '""'
    after = change.after or '""'
    if change.after is None:
        return f"{change.name} is removed" + ("" if before == HIDDEN else f" (it was {before})")
    if change.before is None:
        return f"{change.name} is set" + ("" if after == HIDDEN else f" to {after}")
    return f"{change.name} changed" + ("" if after == HIDDEN else f" from {before} to {after}")
