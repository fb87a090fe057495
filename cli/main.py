"""The entry point of `raftlog`: loads a command, runs it, and prints any failure as one line.

Exit status: 0 done, 1 failed, 2 wrong usage, 3 cluster unreachable, 4 only warnings, 5 the
cluster differs from a file, 130 interrupted.
"""

from __future__ import annotations

import gc
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from importlib import import_module
from itertools import pairwise, takewhile
from typing import Any, Final, TextIO

import typer
from typer.core import TyperGroup

from raftlog.base.system.pipes import discard, outlive_readers
from raftlog.base.system.terminal import prepare_output
from raftlog.base.text.names import nearest
from raftlog.base.text.passwords import without_passwords
from raftlog.clients.connection.errors import ClientError, Itemized, reason_of

from .common_options import add_common_options
from .exits import EXIT_FAILED, EXIT_INTERRUPTED, EXIT_USAGE, exit_status
from .hints import hinting
from .paths import WORDS
from .terminal.output import print_error
from .terminal.signals import end_quietly_on_signals, raise_on_signals, was_interrupted

# The commands by task, with their lines in the general help. That help is printed without loading
# any command.
TASKS: Final[Mapping[str, Mapping[str, str]]] = {
    "Run a cluster on this machine": {
        "up": "Run a cluster until Ctrl-C, or in the background.",
        "status": "Show the nodes of that cluster, and whether all are ready.",
        "down": "Stop that cluster. Its data stays.",
        "chaos": "Run a cluster under load, break it, and check every record.",
        "restore": "Make a new cluster from an archive.",
        "start": "Run one node, or the brokers of a machine.",
        "service": "Print a systemd unit that runs a node or jobs.",
        "console": "Show a cluster in the browser.",
        "registry": "Run a schema registry for a cluster.",
    },
    "Topics and records": {
        "topics": "Create, list, describe, change, move and delete topics.",
        "produce": "Send records from standard input or a file.",
        "consume": "Print the records of topics, or write them to a file.",
        "sql": "Query topics and local files with SQL.",
        "sink": "Copy a topic into Delta Lake, Iceberg or PostgreSQL.",
        "mirror": "Copy topics from another cluster, at the same offsets.",
        "capture": "Copy the rows and changes of PostgreSQL tables into topics.",
        "http": "Write the bodies of HTTP requests into topics.",
        "jobs": "Run and watch sinks, mirrors, captures, queries and HTTP inputs.",
        "offsets": "Show the offsets of partitions: start, end, or at a time.",
        "groups": "List, describe and delete groups, and change their offsets.",
        "transactions": "List, describe and abort transactions.",
    },
    "Operate a cluster": {
        "doctor": "Say what is wrong with a cluster, and how to fix it.",
        "cluster": "Show the cluster and its history; add, rebalance and remove brokers.",
        "quorum": "Prepare nodes on several machines, and manage the quorum.",
        "apply": "Give a cluster the topics, users, rights and quotas of a file.",
        "configs": "Show and change the configs of topics, brokers and groups.",
        "metrics": "Watch the cluster with Prometheus and Grafana.",
    },
    "Security": {
        "users": "Show and change the users that log in with SCRAM.",
        "acls": "Show and change what each user may do.",
        "quotas": "Show and change how much users and clients may use.",
        "tokens": "Show and change delegation tokens.",
        "certificates": "Issue and renew the certificates of nodes.",
    },
    "The files of a node": {
        "log": "Print a node's files, and restore set-aside records.",
        "disk": "Accept a new disk of a node, or free a full one.",
        "migrate": "Move data directories to or from Apache Kafka.",
    },
    "Other commands": {
        "profile": "Name clusters, and choose the one that commands use.",
        "docs": "Show the manual.",
    },
}
EXAMPLE: Final = (
    "raftlog up --detach",
    "echo hello | raftlog produce greetings",
    "raftlog consume greetings",
    "raftlog down",
)
# Words that people try, and the commands that do what they mean.
MEANT: Final = {
    "ls": "list",
    "schema": "registry",
    "schemas": "registry",
    "stop": "down",
    "import": "produce",
    "export": "consume",
    "manual": "docs",
    "tutorial": "docs tutorial",
    "history": "cluster history",
    "list": "topics list",
    "describe": "topics describe",
    "metadata": "topics describe",
    "brokers": "cluster brokers",
    "consumer-groups": "groups",
    "health": "doctor",
    "diff": "apply",
}
LIKENESS_MIN: Final = 0.7  # With typer's 0.6, unrelated commands are suggested.

# The modules of each command. The first one defines the command, the others add subcommands to it.
COMMANDS: Final[Mapping[str, tuple[str, ...]]] = {
    "up": ("local.up",),
    "status": ("local.status",),
    "down": ("local.down",),
    "restore": ("local.restore",),
    "start": ("local.start",),
    "service": ("local.service",),
    "console": ("console",),
    "profile": ("profile",),
    "doctor": ("doctor",),
    "quorum": ("quorum.command", "quorum.status", "quorum.voters", "quorum.recovery"),
    "topics": (
        "topics.command",
        "topics.changes",
        "topics.accept_loss",
        "topics.elections",
        "topics.reassign",
    ),
    "produce": ("records.produce",),
    "consume": ("records.consume",),
    "sql": ("records.sql",),
    "sink": ("records.sink",),
    "mirror": ("mirror",),
    "capture": ("capture",),
    "http": ("http",),
    "jobs": (
        "jobs.command",
        "jobs.control",
        "jobs.reload",
        "jobs.remove",
        "jobs.verify",
        "jobs.bad_records",
    ),
    "registry": ("registry",),
    "offsets": ("offsets",),
    "groups": ("groups.command", "groups.offsets", "groups.dead_letters"),
    "transactions": ("transactions",),
    "apply": ("apply",),
    "configs": ("configs",),
    "acls": ("security.acls",),
    "quotas": ("security.quotas",),
    "cluster": (
        "cluster.command",
        "cluster.can_stop",
        "cluster.history",
        "cluster.log_dirs",
        "cluster.scrub",
        "cluster.move_replicas",
        "cluster.features",
        "cluster.archive",
        "cluster.add",
        "cluster.rebalance",
        "cluster.decommission",
    ),
    "users": ("security.users",),
    "tokens": ("security.tokens",),
    "disk": ("local.disk",),
    "certificates": ("local.certificates",),
    "log": ("local.log",),
    "migrate": ("local.migrate",),
    "metrics": ("metrics",),
    "chaos": ("chaos",),
    "docs": ("docs",),
}


class Group(TyperGroup):
    """A group of commands that all have the common options.

    Its help shows the whole first paragraph of each command's help, where click shows one line.
    """

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        add_common_options(self)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        ctx.meta.setdefault(WORDS, tuple(args))
        with hinting(ctx, args):
            return super().parse_args(ctx, args)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Read `help COMMAND` as `COMMAND --help`, and suggest a command for an unknown word."""
        name = args[0]
        if ctx.resilient_parsing or name in self.commands or name.startswith("-"):
            return super().resolve_command(ctx, args)
        if name == "help":
            # Options are dropped. One could take --help as its value, and the command would run.
            words = list(takewhile(lambda word: not word.startswith("-"), args[1:]))
            if words:
                return self.resolve_command(ctx, [*words, "--help"])
            typer.echo(ctx.get_help())
            raise typer.Exit
        meant = MEANT.get(name)
        if name == "version":
            meant = "raftlog --version"
        elif meant is None or meant.split()[0] not in self.commands:
            meant = self._subcommand(name) or nearest(
                name, self.commands, likeness_min=LIKENESS_MIN
            )
        hint = "" if meant is None else f" Did you mean {meant!r}?"
        return ctx.fail(f"No such command {name!r}.{hint}")

    def _subcommand(self, name: str) -> str | None:
        """Return the first command of that name in a group below, such as `cluster history`."""
        groups = (
            each for each, group in self.commands.items() if name in getattr(group, "commands", ())
        )
        return next((f"{group} {name}" for group in groups), None)

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the commands before the options."""
        self.format_commands(ctx, formatter)
        rows = [parameter.get_help_record(ctx) for parameter in self.get_params(ctx)]
        with formatter.section("Options"):
            formatter.write_dl([row for row in rows if row is not None])

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        for command in self.commands.values():
            command.short_help = (command.help or "").partition("\n\n")[0]
        super().format_commands(ctx, formatter)


class Program(Group):
    """The topmost group. Its help lists the commands by task."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        with formatter.section("Example"):
            for line in EXAMPLE:
                formatter.write_text(line)
        width = max(map(len, COMMANDS))
        for task, lines in TASKS.items():
            with formatter.section(task):
                formatter.write_dl([(name.ljust(width), line) for name, line in lines.items()])
        formatter.write_paragraph()
        formatter.write_text(
            "`raftlog help COMMAND` explains a command. Start with `raftlog docs tutorial`."
        )


def make_app(names: Iterable[str] = COMMANDS, arguments: Sequence[str] = ()) -> typer.Typer:
    """Return the application with only these commands.

    Importing all of them would double the time that a command takes to start. If `arguments` name
    a subcommand from the first module of a command, its other modules are left out, too.
    """
    app = typer.Typer(
        name="raftlog",
        cls=Program,
        help=(
            "Start a Kafka cluster on this machine, "
            "and work with it or with any other Kafka cluster."
        ),
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        # The boxes of rich leave half of the width for the text, and cut off long names.
        rich_markup_mode=None,
        context_settings={"help_option_names": ["--help", "-h"]},
    )
    app.callback()(all_commands)
    for name in names:
        first, *others = COMMANDS[name]
        module = import_module(f".commands.{first}", __package__)
        if others and not _names_subcommand(arguments, name, module.app):
            for other in others:
                import_module(f".commands.{other}", __package__)
        if hasattr(module, "register"):
            module.register(app)
        else:
            app.add_typer(module.app, name=name, cls=Group)
    return app


def _names_subcommand(arguments: Sequence[str], name: str, group: typer.Typer) -> bool:
    """True if the word after the command's name is a subcommand that the group has already."""
    following = next((second for first, second in pairwise(arguments) if first == name), "")
    return any(each.name == following for each in group.registered_commands)


def needed_commands(arguments: list[str]) -> Iterable[str]:
    """Return the names of the commands that must be loaded for these arguments.

    These are all commands that any argument names, because the value of an option may also be the
    name of a command. If no argument names one, all are needed to suggest one.
    """
    # The general help is printed from TASKS.
    if arguments in (["--help"], ["-h"], ["help"]):
        return ()
    named = [argument for argument in arguments if argument in COMMANDS]
    before = arguments[: arguments.index(named[0])] if named else arguments
    if {"--help", "-h"} & set(before):
        return COMMANDS
    if named or "--version" in before:
        return named
    # Tab completion also comes here: it has no arguments, and needs all commands.
    return COMMANDS


def all_commands() -> None:
    """Without this callback, typer leaves out the name of a single command."""


def main() -> None:
    status = EXIT_INTERRUPTED
    try:
        outlive_readers()
        prepare_output()
        # A consumer leaves its group also on SIGTERM. Nodes set their own handlers.
        raise_on_signals()
        status = run(sys.argv[1:], on_loaded=_collect_garbage_again)
        end_quietly_on_signals(status)  # Here, because a signal may still arrive during this call.
    except KeyboardInterrupt:
        pass
    finally:
        end_quietly_on_signals(status)
    _flush_or_discard(sys.stdout)
    _flush_or_discard(sys.stderr)
    sys.exit(status)


def run(arguments: list[str], *, on_loaded: Callable[[], None] = lambda: None) -> int:
    """Run one command line and return its exit status.

    Errors are printed as one line, unless --traceback is given.
    """
    try:
        names = needed_commands(arguments)
        app = make_app(names, arguments)
        on_loaded()
        with _cleaning_up(names):
            status = app(args=arguments, prog_name="raftlog", standalone_mode=False)
        sys.stdout.flush()
        return status if isinstance(status, int) else 0
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except SystemExit as ended:
        # click ends silently if a file or a socket of the command is a broken pipe.
        if isinstance(ended.__context__, BrokenPipeError):
            return _report(ended.__context__, arguments)
        raise
    except Exception as error:
        if "--traceback" in arguments:
            raise
        with suppress(OSError):  # Standard error may be on a full disk, too.
            return _report(error, arguments)
        return EXIT_FAILED


def _collect_garbage_again() -> None:
    """Turn on the garbage collector, which `__main__` has turned off.

    The loaded modules live until the exit. They are frozen so that the collector never scans them.
    """
    gc.freeze()
    gc.enable()


def _cleaning_up(names: Iterable[str]) -> AbstractContextManager[None]:
    """Return a context that stops the schema registries which a command has started.

    `raftlog start` starts none, and a node must not load the registry's code.
    """
    if list(names) == ["start"]:
        return nullcontext()
    from raftlog.clients.registry.embedded import stopping_registries

    return stopping_registries()


def _flush_or_discard(stream: TextIO) -> None:
    """Python flushes the outputs at the exit. A failure there would make the status 120."""
    try:
        stream.flush()
    except OSError:
        discard(stream.fileno())


def _report(error: Exception, arguments: Iterable[str]) -> int:
    """Print an error and return the exit status."""
    urls = [argument for argument in arguments if re.match(r"[\w=+.-]+://", argument)]
    if isinstance(error, ClientError):
        for line in str(error).split("\n") if isinstance(error, Itemized) else [str(error)]:
            print_error(without_passwords(line, *urls))
        return exit_status(error)
    # A usage error of typer, or of the click that it uses.
    format_message = getattr(error, "format_message", None)
    if format_message is not None:
        context = getattr(error, "ctx", None)
        message = format_message()
        if type(error).__name__ == "NoArgsIsHelpError":
            print(message, file=sys.stderr)
        else:
            hint = "" if context is None else f" (see {context.command_path} --help)"
            print_error(without_passwords(message, *urls).rstrip(".") + hint)
        return EXIT_USAGE
    if type(error).__name__ == "Abort":
        return EXIT_INTERRUPTED
    from raftlog.base.errors import RaftlogError

    if isinstance(error, OSError):
        print_error(f"{error.filename}: {reason_of(error)}" if error.filename else reason_of(error))
    elif isinstance(error, RaftlogError):
        print_error(str(error))
    elif was_interrupted():
        # A C library may have turned the KeyboardInterrupt into this error.
        return EXIT_INTERRUPTED
    else:
        print_error(
            f"unexpected {type(error).__name__}: {error} (raftlog --traceback … shows where)"
        )
    return EXIT_FAILED
