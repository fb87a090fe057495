"""The exit statuses of the commands, which scripts can use."""

from __future__ import annotations

from typing import Final

from raftlog.clients.connection.errors import ClientError, Interrupted, InvalidArgument, Unreachable

EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2
EXIT_UNREACHABLE: Final = 3
EXIT_WARNINGS: Final = 4  # `raftlog doctor` has found only warnings.
EXIT_DRIFT: Final = 5  # `raftlog apply --check` has found a difference.
EXIT_INTERRUPTED: Final = 130
STATUSES: Final = {
    InvalidArgument: EXIT_USAGE,
    Unreachable: EXIT_UNREACHABLE,
    Interrupted: EXIT_INTERRUPTED,
}


def exit_status(error: ClientError) -> int:
    """Return the status of a command that ends with this error."""
    return next(
        (status for kind, status in STATUSES.items() if isinstance(error, kind)), EXIT_FAILED
    )
