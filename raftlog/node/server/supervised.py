"""The process of a node that `raftlog start` or `raftlog up` runs as its child.

The parent process acts as the service manager. The node writes its systemd notifications to
standard output, as one JSON object per line. If it fails or waits for room, it also says so there,
because its log may be on a full disk. The command line of this module is internal.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from raftlog.base import compiled
from raftlog.base.system.signals import listen_for_stop
from raftlog.base.system.terminal import prepare_output, take_output

NO_SERVICE: Final = "--no-service"


def node_command(
    config: Path, *, overrides: Mapping[str, str], log_path: Path | None, is_service: bool = True
) -> list[str]:
    """Return the command line that runs a node. Only a service reports its state."""
    return [
        sys.executable,
        "-P",
        "-m",
        __name__,
        str(config),
        str(log_path or ""),
        *([] if is_service else [NO_SERVICE]),
        *(f"{name}={value}" for name, value in overrides.items()),
    ]


def main(config: str, log_path: str, *pairs: str) -> int:
    listen_for_stop()
    parent = take_output()
    prepare_output()
    compiled.use()
    # Import these after `compiled.use()`, so that they get the compiled modules.
    from raftlog.node.server import run
    from raftlog.node.server.service.managed import ServiceOptions

    def notify(fields: Mapping[str, str]) -> None:
        with contextlib.suppress(OSError):  # The parent has ended, or is suspended.
            os.write(parent, json.dumps(fields).encode() + b"\n")

    overrides = dict(pair.split("=", 1) for pair in pairs if pair != NO_SERVICE)
    return run.main(
        config,
        overrides=overrides,
        log_path=Path(log_path) if log_path else None,
        service=ServiceOptions(
            notifies=NO_SERVICE not in pairs,
            notify=notify,
            on_failure=lambda reason: notify({"FAILURE": reason}),
            on_lost_directory=lambda: notify({"LOST_DIRECTORY": "1"}),
            on_wait=lambda reason: notify({"WAIT": reason}),
        ),
    )


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
