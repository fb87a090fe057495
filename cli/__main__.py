"""Start of the `raftlog` command, and of `python -m raftlog_cli`."""

import gc
import os
import signal
import sys


class _WithoutPandas:
    """Hides pandas from imports.

    pyarrow and DuckDB load it wherever it is installed, which takes a quarter of a second, and
    tens of MiB. No command needs it.
    """

    @staticmethod
    def find_spec(name: str, *_: object, **__: object) -> None:
        if name == "pandas":
            raise ModuleNotFoundError("No module named 'pandas'", name=name)


def hide_pandas() -> None:
    sys.meta_path.insert(0, _WithoutPandas)


def main() -> None:
    """Load and run the command line. Ctrl-C while it loads ends it without a traceback."""
    signal.signal(signal.SIGINT, lambda *_: os._exit(130))
    # The first process of a container gets no signal for which it has no handler.
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda *_: os._exit(143))
    if not {"sql", "sink", "jobs", "--types"}.isdisjoint(word.split("=")[0] for word in sys.argv):
        hide_pandas()
    # Imports make little garbage, and collections would slow the start. main.py turns the collector
    # on again when the command is loaded.
    gc.disable()
    from .main import main as run
    from .main import needed_commands

    if list(needed_commands(sys.argv[1:]))[:1] == ["start"]:
        from raftlog.base import compiled

        compiled.use()
    run()


if __name__ == "__main__":
    main()
