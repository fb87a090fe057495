"""Network namespaces and their devices.

Only Linux has them: ask `what_is_missing` before anything else.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import struct
import sys
from typing import Final

_CLONE_NEWNET: Final = 0x40000000
_TUNSETIFF: Final = 0x400454CA
_TUN_WITHOUT_HEADER: Final = 0x0001 | 0x1000
_NEEDS_LINUX: Final = "network namespaces need Linux"


def what_is_missing() -> str | None:
    """Return the reason why network namespaces can't be used, or None if they can."""
    if sys.platform != "linux":
        return _NEEDS_LINUX
    if os.geteuid() != 0:
        return (
            "network namespaces need root; without --network, proxies are used, "
            "which can't drop packets"
        )
    if shutil.which("ip") is None:
        return "network namespaces need the command ip (package iproute2)"
    if not os.path.exists("/dev/net/tun"):
        return "network namespaces need /dev/net/tun"
    return None


def open_current() -> int:
    """Return a descriptor of the namespace of the calling thread."""
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


def enter(namespace: int) -> None:
    """Move the calling thread to a namespace."""
    _call("setns", namespace, _CLONE_NEWNET)


def enter_new() -> None:
    """Move the calling thread to a new namespace."""
    _call("unshare", _CLONE_NEWNET)


def open_device(interface: str) -> int:
    """Create a TUN interface in the current namespace.

    Return a non-blocking descriptor that reads and writes its IP packets.
    """
    if sys.platform != "linux":
        raise OSError(_NEEDS_LINUX)
    import fcntl

    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", interface.encode(), _TUN_WITHOUT_HEADER))
    return device


def _call(function: str, *arguments: int) -> None:
    if ctypes.CDLL(None, use_errno=True)[function](*arguments) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
