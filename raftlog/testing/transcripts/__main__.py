"""Prints or replays a saved transcript."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from raftlog.base.errors import RaftlogError
from raftlog.base.text.properties import read_properties
from raftlog.testing.transcripts.transcript import Transcript


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m raftlog.testing.transcripts",
        description="Print or replay a saved transcript.",
    )
    parser.add_argument("file", help="A file that Transcript.save has written.")
    parser.add_argument(
        "server",
        nargs="?",
        help=(
            "HOST:PORT of the cluster that gets the same requests. Without it, "
            "the transcript is printed."
        ),
    )
    parser.add_argument(
        "--config",
        type=Path,
        help="A .properties file that says how to log in, with the names of Kafka's Java client.",
    )
    options = parser.parse_args()
    try:
        transcript = Transcript.load(options.file)
        if options.server is None:
            print(transcript)
            return
        client_settings = None if options.config is None else read_properties(options.config)
        differences = transcript.replay(options.server, client_settings=client_settings)
    except (RaftlogError, OSError, ValueError) as error:
        sys.exit(f"error: {error}")
    for difference in differences:
        print(difference)
    print(
        f"{len(differences)} of {len(transcript.exchanges)} answers differ"
        if differences
        else "no answer differs"
    )
    sys.exit(1 if differences else 0)


if __name__ == "__main__":
    main()
