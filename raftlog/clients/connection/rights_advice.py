"""Says how an administrator gives the user of a session a missing right."""

from __future__ import annotations

from raftlog.base.text.shell import shell_command

from .session import Session


def how_to_allow(session: Session, *rights: str) -> str:
    """Return the command, or words if only the brokers know the user's name."""
    user = "" if session.login is None else session.login.user
    if user and not user.startswith(("*", "-")):  # These would mean everybody, or an option.
        return shell_command("raftlog", "acls", "allow", user, *rights)
    return f"`raftlog acls allow`, followed by this user's name and `{shell_command(*rights)}`"
