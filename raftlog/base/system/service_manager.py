"""Tells systemd the state of this process.

Other systems have no such protocol. Source: sd_notify(3).
"""

from __future__ import annotations

import contextlib
import math
import os
import socket
import sys
from collections.abc import Mapping
from typing import Final

HAS_SYSTEMD: Final = sys.platform == "linux"
SOCKET_VARIABLE: Final = "NOTIFY_SOCKET"
READY: Final = "ready"  # The STATUS of a node or cluster that serves its clients.
SEND_TIMEOUT_S: Final = 5.0  # The queue of the socket may be full while a machine boots.


def is_listening() -> bool:
    """True if a service manager expects notifications."""
    return sys.platform != "win32" and os.environ.get(SOCKET_VARIABLE, "").startswith(("/", "@"))


def watchdog_timeout_s() -> float:
    """Return the time after which the service manager ends a process that has not sent WATCHDOG=1.

    It is infinite without a watchdog.
    """
    text = os.environ.get("WATCHDOG_USEC", "")
    return int(text) / 1e6 if text.isdecimal() and int(text) else math.inf


def notify_stopping() -> None:
    """Announce the stop, and turn the watchdog off, because a stop may take long."""
    notify({"STOPPING": "1", "STATUS": "stopping", "WATCHDOG_USEC": "0"})


def notify(fields: Mapping[str, str]) -> None:
    """Send a notification if a service manager is listening. A failure is ignored.

    A watchdog notification does not wait for a busy manager, because it is repeated anyway.
    """
    if sys.platform != "win32" and is_listening():
        address = os.environ[SOCKET_VARIABLE]
        with (
            contextlib.suppress(OSError),
            socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender,
        ):
            sender.settimeout(0 if "WATCHDOG" in fields else SEND_TIMEOUT_S)
            # A leading @ stands for the abstract socket namespace.
            sender.connect("\0" + address[1:] if address.startswith("@") else address)
            sender.send("".join(f"{name}={value}\n" for name, value in fields.items()).encode())
