"""The link between two sites: a relay for TCP connections, which can go down."""

from __future__ import annotations

import contextlib
import math
import socket
import threading
from typing import Final

from clusters.local_cluster import HOST

READ_BYTES: Final = 4096


class Link:
    """Passes the connections to `port` on to `far_port`. While it is down, it closes them."""

    def __init__(self, *, port: int, far_port: int) -> None:
        self.address = f"{HOST}:{port}"
        self._far_port = far_port
        self._left_bytes = math.inf
        self._listener = socket.create_server((HOST, port))
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def is_down(self) -> bool:
        return self._left_bytes <= 0

    def fail(self, *, after_bytes: int = 0) -> None:
        self._left_bytes = after_bytes

    def repair(self) -> None:
        self._left_bytes = math.inf

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                threading.Thread(target=self._relay, args=[near], daemon=True).start()

    def _relay(self, near: socket.socket) -> None:
        with (
            near,
            contextlib.suppress(OSError),
            socket.create_connection((HOST, self._far_port)) as far,
        ):
            back = threading.Thread(target=self._pass_on, args=[far, near], daemon=True)
            back.start()
            self._pass_on(near, far)
            back.join()

    def _pass_on(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while (content := source.recv(READ_BYTES)) and not self.is_down:
                self._left_bytes -= len(content)
                target.sendall(content)
        for end in (source, target):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
