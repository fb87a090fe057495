"""The process of a node that `raftlog start` runs as one of several on a machine.

Its command line is internal.

The parent is its service manager. The node writes to standard output what it would tell systemd, as
one JSON object on each line.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Mapping
from pathlib import Path

from raftlog import compiled
from raftlog.system.signals import listen_for_stop
from raftlog.system.terminal import prepare_output, take_output


def node_command(config: Path, *, overrides: Mapping[str, str], log_path: Path | None) -> list[str]:
    """Return the command line that runs a node."""
    return [
        sys.executable,
        "-P",
        "-m",
        __name__,
        str(config),
        str(log_path or ""),
        *(f"{name}={value}" for name, value in overrides.items()),
    ]


def main(config: str, log_path: str, *pairs: str) -> int:
    listen_for_stop()
    parent = take_output()
    prepare_output()
    compiled.use()
    from raftlog.server import run  # Only now, so that it finds the compiled modules.
    from raftlog.server.service.managed import ServiceOptions

    def notify(fields: Mapping[str, str]) -> None:
        with contextlib.suppress(OSError):  # The parent has ended, or is suspended.
            os.write(parent, json.dumps(fields).encode() + b"\n")

    overrides = dict(pair.split("=", 1) for pair in pairs)
    return run.main(
        config,
        overrides=overrides,
        log_path=Path(log_path) if log_path else None,
        service=ServiceOptions(notifies=True, notify=notify),
    )


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
