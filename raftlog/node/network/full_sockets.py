"""Waits until sockets with a full send buffer are writable again.

The event loop refuses `add_writer` for a descriptor that belongs to one of its transports.
Duplicating each descriptor would use up those that the logs need. So all full sockets of a loop
share one selector, and the loop waits for that selector.
"""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Callable
from typing import Any, Final

from raftlog.node.network import sending_turns

# The selector of each loop. It exists only while a socket is full.
_selectors: Final[dict[asyncio.AbstractEventLoop, Any]] = {}


def watch(loop: asyncio.AbstractEventLoop, fd: int, callback: Callable[[], None]) -> None:
    """Call `callback` whenever the socket can be written, until `unwatch`.

    A call that waits for its turn still comes after `unwatch`.

    Raises OSError; call `unwatch` then, too.
    """
    if loop not in _selectors:
        _selectors[loop] = selectors.DefaultSelector()
        loop.add_reader(_selectors[loop].fileno(), _call_ready, loop)
    selector = _selectors[loop]
    # The number was reused: the loop has closed a socket whose connection has not noticed yet.
    if fd in selector.get_map():
        selector.unregister(fd)
    selector.register(fd, selectors.EVENT_WRITE, callback)


def unwatch(loop: asyncio.AbstractEventLoop, fd: int, callback: Callable[[], None]) -> None:
    """Stop calling `callback`. The socket may be closed already."""
    selector = _selectors.get(loop)
    if selector is None:
        return
    key = selector.get_map().get(fd)
    # If the callback differs, the number already belongs to a newer socket.
    if key is not None and key.data is callback:
        selector.unregister(fd)
    if not selector.get_map():
        loop.remove_reader(selector.fileno())
        _selectors.pop(loop).close()


def _call_ready(loop: asyncio.AbstractEventLoop) -> None:
    for key, _ in _selectors[loop].select(0):
        sending_turns.take(loop, key.data)
