"""The sockets of a test's cluster.

Test tools such as pytest-socket replace `socket.socket`, to watch or block a test's connections.
"""

from __future__ import annotations

import contextlib
import socket
import warnings
from typing import Any, Final

from raftlog.base.errors import RaftlogError
from raftlog.testing.host.threads import original

GUARD: Final = "pytest_socket"
BLOCKED: Final = (
    "pytest-socket blocks the sockets of the cluster: run pytest with --allow-hosts=127.0.0.1, "
    "or mark the tests that use the cluster with @pytest.mark.enable_socket"
)


def socket_type() -> type[socket.socket]:
    """Return a socket class that later patches of `socket.socket` do not affect.

    So a running cluster keeps working when a later test blocks its own sockets. Raises RaftlogError
    if sockets are blocked already.
    """
    kind: Any = original("socket", "socket")
    if kind.__module__ == GUARD:
        raise RaftlogError(BLOCKED)

    class Socket(kind):  # type: ignore[misc]
        connect = kind.connect

        def accept(self) -> tuple[socket.socket, Any]:
            fd, address = self._accept()
            return kind(fileno=fd), address

    return Socket


def check_connections() -> None:
    """Raise RaftlogError if Python's sockets can't be connected to this machine."""
    if socket.socket.__module__ == GUARD:
        raise RaftlogError(BLOCKED)
    if getattr(socket.socket.connect, "__module__", "") != GUARD:
        return
    with socket.socket() as bound, socket.socket() as client, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        bound.bind(("127.0.0.1", 0))
        try:
            with contextlib.suppress(ConnectionError):  # Nothing listens there.
                client.connect(bound.getsockname())
        except RuntimeError:
            raise RaftlogError(BLOCKED) from None
