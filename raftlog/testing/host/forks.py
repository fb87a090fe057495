"""Processes that a test forks while its cluster runs.

Clients work there, but the cluster stays in the process of the test.
"""

from __future__ import annotations

import contextlib
import os
import socket
import stat
from collections.abc import Container
from typing import Final

from raftlog.base.system import descriptors

IN_PARENT: Final = (
    "the cluster runs in the process from which this one was forked: here, "
    "only its bootstrap_servers can be used"
)


def release_copies(directory: str, ports: Container[int], socket_type: type[socket.socket]) -> None:
    """Release the cluster's files and sockets in a forked process.

    Otherwise the ports and locks of a killed node would stay in use.
    """
    null_fd = os.open(os.devnull, os.O_RDWR)
    # On macOS, temporary directories are behind a symbolic link.
    directory = os.path.realpath(directory)
    for fd in descriptors.open_descriptors():
        with contextlib.suppress(OSError):  # It is closed, or it has no path.
            if stat.S_ISSOCK(os.fstat(fd).st_mode):
                is_ours = _port_of(fd, socket_type) in ports
            else:
                path = descriptors.path_of(fd)
                is_ours = path == directory or path.startswith(f"{directory}/node-")
            if is_ours:
                # Do not just close it: a Python object may close the same number again later.
                os.dup2(null_fd, fd, inheritable=False)
    os.close(null_fd)


def _port_of(fd: int, socket_type: type[socket.socket]) -> int:
    """Return the port at this end of a socket, 0 if it has none."""
    opened = socket_type(fileno=fd)
    try:
        if opened.family != socket.AF_INET:
            return 0
        _, port = opened.getsockname()
        return int(port)
    finally:
        opened.detach()
