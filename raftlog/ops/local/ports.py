"""Free ports for nodes that this process starts on this machine."""

from __future__ import annotations

import contextlib
import random
import socket
from typing import Final

from raftlog.base.system.sockets import BOUND_PORT_REFUSES, allow_restart, check_unshared
from raftlog.clients.connection.errors import ClientError

HOST: Final = "127.0.0.1"
# These are below the ephemeral ports. An outgoing connection could take an ephemeral port while
# its node is down.
PORTS: Final = range(10_000, 32_000)
TRIES_MAX: Final = 1000

_reserved: Final[list[contextlib.ExitStack]] = []


def free_ports(count: int) -> list[int]:
    """Return consecutive ports that are free.

    On Linux no other process is given them while this one runs. Raises ClientError.
    """
    for _ in range(TRIES_MAX):
        first = random.randrange(PORTS.start, PORTS.stop - count)
        with contextlib.ExitStack() as stack, contextlib.suppress(OSError):
            probes = [stack.enter_context(socket.socket()) for _ in range(count)]
            for port, probe in enumerate(probes, first):
                check_unshared(HOST, port)
                probe.bind((HOST, port))
            if BOUND_PORT_REFUSES:
                # Keep the probes bound. After this, a node can still listen on these ports,
                # but the probe of another process fails.
                for probe in probes:
                    allow_restart(probe)
                _reserved.append(stack.pop_all())
            return list(range(first, first + count))
    raise ClientError(f"no {count} consecutive free ports between {PORTS.start} and {PORTS.stop}")
