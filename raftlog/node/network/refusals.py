"""Logs the connections that a listener refuses."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

PERIOD_MS: Final = 10_000
LINES_MAX: Final = 10  # For one address in this period.
ADDRESSES_MAX: Final = 1000
REASON_CHARACTERS_MAX: Final = 300  # A reason may quote what the client has sent.

_log = logging.getLogger(__name__)


class Refusals:
    """Logs refused connections, with a rate limit, so that a retrying client can't fill the log.

    For each address and period, it logs up to LINES_MAX different reasons, each once.
    """

    def __init__(self, listener: str) -> None:
        self._listener = listener
        # By address: when its period began, and the reasons since then.
        self._logged: dict[str, tuple[float, set[str]]] = {}

    def log(self, peer: str, reason: str) -> None:
        """`peer` is the client's `ip:port`."""
        now_s = asyncio.get_running_loop().time()
        address = peer.rpartition(":")[0]
        # Replace control characters, with which a client could forge log lines.
        reason = "".join(
            each if each.isprintable() else "?" for each in reason[:REASON_CHARACTERS_MAX]
        )
        began_s, reasons = self._logged.get(address, (0.0, None))
        if reasons is None or now_s - began_s >= PERIOD_MS / 1000:
            if len(self._logged) >= ADDRESSES_MAX:
                self._logged.clear()
            reasons = set()
            self._logged[address] = (now_s, reasons)
        if reason not in reasons and len(reasons) < LINES_MAX:
            reasons.add(reason)
            _log.warning(
                "listener %s refuses the connection of %s: %s", self._listener, peer, reason
            )
