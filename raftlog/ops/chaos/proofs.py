"""Each fault of a chaos run must prove that it took hold.

An action states its evidence with `Proofs.require`. A fault without evidence fails the run, because
the run would otherwise claim that the cluster has survived it.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, NamedTuple

# How long a fault is kept up beyond its planned end, if its evidence is still missing.
PROOF_TIMEOUT_S: Final = 15.0
PAUSE_S: Final = 0.05


class _Proof(NamedTuple):
    lane: str | None
    holds: Callable[[], bool]
    otherwise: str


class Proofs:
    """The evidence that is still missing. `sleep` waits while the run continues."""

    def __init__(self, sleep: Callable[[float], None]) -> None:
        self._sleep = sleep
        self._open: list[_Proof] = []
        self._failed: list[str] = []

    def require(
        self, holds: Callable[[], bool], *, otherwise: str, lane: str | None = None
    ) -> None:
        """Require that `holds` becomes true. `otherwise` describes the problem if it does not.

        Without a `lane`, this waits for the evidence. With the lane of a lasting fault, it returns
        at once, and the evidence may come at any time until `settle` is called for that lane.
        """
        self._open.append(_Proof(lane, holds, otherwise))
        if lane is None:
            self.settle(None)

    def settle(self, lane: str | None) -> None:
        """Wait for the missing evidence of a lane. Call this before its faults end."""
        deadline_s = time.monotonic() + PROOF_TIMEOUT_S
        while missing := [proof for proof in self._look() if proof.lane == lane]:
            if time.monotonic() >= deadline_s:
                self._failed += (f"a fault did not happen: {each.otherwise}" for each in missing)
                self._open = [proof for proof in self._open if proof.lane != lane]
                return
            self._sleep(PAUSE_S)

    def settle_all(self) -> None:
        for lane in dict.fromkeys(proof.lane for proof in self._open):
            self.settle(lane)

    def take_problems(self) -> list[str]:
        """Look for evidence, and return a problem for each proof that has failed meanwhile."""
        self._look()
        failed = self._failed
        self._failed = []
        return failed

    def _look(self) -> list[_Proof]:
        self._open = [proof for proof in self._open if not proof.holds()]
        return self._open


class Fingerprints:
    """The sizes and checksums of some files, to prove later that one of them was damaged."""

    def __init__(self, paths: Iterable[Path]) -> None:
        contents = ((path, _read(path)) for path in paths)
        self._before = {path: (len(content), zlib.crc32(content)) for path, content in contents}

    def are_overwritten(self) -> bool:
        """True if a file has lost or changed bytes. A running node may append to its files."""
        return any(
            zlib.crc32(_read(path)[:size]) != checksum
            for path, (size, checksum) in self._before.items()
        )

    def have_changed(self) -> bool:
        return any(
            zlib.crc32(_read(path)) != checksum for path, (_, checksum) in self._before.items()
        )


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""
