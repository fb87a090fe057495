"""Looks up host names, so that a slow or silent name server does not delay a node's connections.

Each connection asks the name server again, because addresses change. If the answer does not come at
once, the connection uses the previous one, and the lookup continues in the background.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import logging
import socket
import threading
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Final

from raftlog.base.text.addresses import is_loopback

FRESH_WAIT_S: Final = 0.1  # If a lookup takes longer, the previous answer is used.
SLOW_S: Final = 1.0  # A lookup that takes longer is logged.

_log = logging.getLogger(__name__)


def is_name(host: str) -> bool:
    """False for an IP address, for `localhost`, and for the empty host of a listener."""
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return bool(host) and not is_loopback(host)
    return False


def look_up(host: str) -> list[str]:
    """Return the IP addresses of a host. This blocks. Raises OSError."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except ValueError as error:  # For example, a part of the name is empty.
        raise socket.gaierror(socket.EAI_NONAME, str(error)) from None
    addresses = []
    for *_, (address, _, *of_ipv6) in found:
        zone = of_ipv6[-1] if of_ipv6 else 0
        addresses.append(f"{address}%{zone}" if zone else str(address))
    return list(dict.fromkeys(addresses))


async def _look_up_in_thread(host: str) -> list[str]:
    """Use a new thread: slow lookups would fill a pool, and delay the end of the process."""
    loop = asyncio.get_running_loop()
    outcomes: asyncio.Queue[list[str] | OSError] = asyncio.Queue()

    def work() -> None:
        outcome: list[str] | OSError
        try:
            outcome = look_up(host)
        except OSError as error:
            outcome = error
        with contextlib.suppress(RuntimeError):  # The loop may be closed by now.
            loop.call_soon_threadsafe(outcomes.put_nowait, outcome)

    threading.Thread(target=work, name="lookup", daemon=True).start()
    outcome = await outcomes.get()
    if isinstance(outcome, OSError):
        raise outcome
    return outcome


@dataclass(slots=True)
class _Lookup:
    task: asyncio.Task[None]
    began_s: float


class Names:
    """The last known addresses of the hosts that a node connects to."""

    def __init__(self, ask: Callable[[str], Awaitable[list[str]]] = _look_up_in_thread) -> None:
        self._ask = ask
        self._known: dict[str, list[str]] = {}
        self._lookups: dict[str, _Lookup] = {}  # The newest one of each name.
        self._troubled: set[str] = set()  # The names whose problem was logged.

    def for_other_loop(self) -> Names:
        """Return a copy with the known addresses, for another thread's loop. Thread-safe."""
        names = Names(self._ask)
        names._known = self._known.copy()
        return names

    def expect(self, hosts: Iterable[str]) -> None:
        """Look up these hosts in the background, so that the first connection need not wait."""
        for host in hosts:
            if is_name(host):
                self._lookup_of(host)

    async def addresses(self, name: str) -> list[str]:
        """Return at least one IP address. Raises socket.gaierror.

        If the caller is cancelled, the lookup continues, and serves its next attempt.
        """
        lookup = self._lookup_of(name)
        left_s = lookup.began_s + FRESH_WAIT_S - asyncio.get_running_loop().time()
        await asyncio.wait([lookup.task], timeout=max(left_s, 0) if name in self._known else None)
        if name not in self._known:
            raise socket.gaierror(socket.EAI_NONAME, f"{name} can't be resolved")
        return self._known[name]

    def _lookup_of(self, name: str) -> _Lookup:
        """Return the running lookup of a name, or start one."""
        lookup = self._lookups.get(name)
        if lookup is None or lookup.task.done():
            loop = asyncio.get_running_loop()
            lookup = _Lookup(loop.create_task(self._refresh(name)), loop.time())
            self._lookups[name] = lookup
        return lookup

    async def _refresh(self, name: str) -> None:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        failure = None
        try:
            self._known[name] = await self._ask(name)
        except OSError as error:
            failure = error
        took_s = loop.time() - began_s

        if failure is None and took_s < SLOW_S:
            self._troubled.discard(name)
        elif failure is None:
            self._warn(name, f"took {took_s:.1f} s")
        elif failure.errno == socket.EAI_NONAME and took_s < SLOW_S:
            # The name was removed, and another node may get its address. Some systems have the same
            # error for a silent name server, but only after their timeout.
            self._known.pop(name, None)
        else:
            self._warn(name, f"failed after {took_s:.1f} s ({failure.strerror})")

    def _warn(self, name: str, problem: str) -> None:
        if name in self._troubled:
            return
        self._troubled.add(name)
        known = ", ".join(self._known.get(name, ()))
        _log.warning(
            "looking up %s %s; check the name servers of this machine%s",
            name,
            problem,
            f". Meanwhile this node uses the last answer, {known}" if known else "",
        )
