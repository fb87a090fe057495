"""`python -m raftlog.node.server -c FILE [--set NAME=VALUE]…` runs one node.

Unlike `raftlog start`, it does not import the command-line package.
"""

from __future__ import annotations

import argparse
import sys

from raftlog.base import compiled


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m raftlog.node.server", description="Run one node until SIGTERM or SIGINT."
    )
    parser.add_argument(
        "-c", "--config", required=True, metavar="FILE", help="the node's .properties file"
    )
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="override a setting; repeatable",
    )
    parser.add_argument(
        "--cluster-id", metavar="ID", help="prepare an empty data directory for this cluster"
    )
    arguments = parser.parse_args()
    overrides = dict(pair.split("=", 1) for pair in arguments.set if "=" in pair)
    if len(overrides) != len(arguments.set):
        parser.error("--set takes NAME=VALUE")
    compiled.use()
    # Import this after `compiled.use()`, so that it gets the compiled modules.
    from raftlog.node.server import run

    return run.main(arguments.config, overrides=overrides, cluster_id=arguments.cluster_id)


if __name__ == "__main__":
    sys.exit(main())
