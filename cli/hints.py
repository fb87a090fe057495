"""Hints for options that people know from kcat, rpk and Kafka's own tools.

Such an option stays an error. The hint names what does the same here.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import pairwise
from typing import Any, Final

from raftlog.clients.connection.errors import ClientError

DETACH: Final = "To run in the background, use --detach"
_PROPERTIES: Final = "Put client properties into a file, and give it with --client-config FILE"
_FORMAT: Final = "Use --format, as in --format '%k %v\\n', or --json"

# For each command, the foreign options and their hint. A hint is for the subcommands, too.
HINTS: Final[Mapping[str, Mapping[str, str]]] = {
    "": {
        "-C": "Use `raftlog consume TOPIC`",
        "-P": "Use `raftlog produce TOPIC`",
        "-L": "Use `raftlog topics describe`, or `raftlog cluster brokers`",
        "-Q": "Use `raftlog offsets TOPIC --at WHEN`",
        "-t --topic": "Name a command first, as in `raftlog consume TOPIC`",
        "-V": "Use --version",
    },
    "up": {
        "--background --daemon": DETACH,
        "--port -p": "Use --base-port",
        "--brokers": "Use --nodes N",
    },
    "start": {"--override": "Use --set NAME=VALUE"},
    "consume": {
        "--max-messages -c --num --limit --max-records": "Use --count N",
        "-e --exit --exit-on-eof --timeout-ms": (
            "Leave it out: the command ends at the last record, unless you give --follow"
        ),
        "-C -q -u": "Leave it out: the command prints only the records, as they arrive",
        "--property --formatter-property": (
            f"{_FORMAT}. Client properties go into the file of --client-config"
        ),
        "--formatter --formatter-config -K -D -Z --meta-only --print-key": _FORMAT,
        "--pretty-print": "Use --pretty",
        "--since --start --from-time": "Use --from WHEN, as in --from -10m",
        "--to --end": "Use --until WHEN",
        "--earliest --beginning": "Use --from-beginning",
        "--latest": "Use --follow, which prints only new records",
        "--partitions": "Use --partition N, once for each partition",
        "--group-id --consumer-group": "Use --group",
        "--isolation-level": "Use --isolation",
        "--read-committed": "Leave it out: the command prints only committed records",
        "--include --whitelist --regex": "Give a pattern as the topic: `raftlog consume 'log*'`",
        "-r -s --use-schema-registry --schema-registry": "Use --registry URL",
    },
    "produce": {
        "--property --reader-property": (
            "For keys, use --key-separator. Client properties go into the file of --client-config"
        ),
        "-P -e": "Leave it out: the command sends its input, and then ends",
        "-l --input": "Use --file",
        "-D --format --line-reader": "Each line is a record. Or use --csv, --json-lines or --whole",
        "--compression-codec": "Use --compression",
        "--request-required-acks": "Use --acks",
        "--tombstone": "Use --tombstones",
        "--throughput": "Use --rate",
        "--schema-id --schema-registry": "Use --registry URL and --schema FILE",
    },
    "http": {"--host": "Use --listen ADDRESS"},
    "offsets": {
        "--time --timestamp": "Use --at WHEN",
        "--topic-partitions --partitions": "Name them with the topic: `raftlog offsets orders:0,2`",
    },
    "topics": {
        "--under-replicated-partitions --unavailable-partitions --under-min-isr-partitions": (
            "Use `raftlog doctor`, or `raftlog topics describe`"
        ),
    },
    "topics create": {"--replicas": "Use --replication-factor", "--topic-config": "Use --config"},
    "topics list": {"--exclude-internal": "Leave it out: only --internal lists those topics"},
    "topics alter": {
        "--partitions": "Use `raftlog topics add-partitions TOPIC --to N`",
        "--add-config --set": "Use --config NAME=VALUE",
        "--delete-config --delete": "Use --unset NAME",
    },
    "topics add-partitions": {"--partitions --num -n": "Use --to N, with the new total"},
    "topics delete-records": {"--offset-json-file --from-file": "Use --file"},
    "topics elect-leaders": {
        "--election-type": "Leave it out for the preferred leaders, or use --unclean",
        "--all-topic-partitions": "Use --all",
    },
    "topics reassign": {
        "--reassignment-json-file": "Use --plan",
        "--broker-list": "Use --to-brokers",
    },
    "groups": {
        "--group -g": "Give the group as an argument: `raftlog groups describe GROUP`",
        "--all-groups": "Use `raftlog groups list`",
    },
    "groups reset-offsets": {
        "--all-topics": "Leave it out: without --topic, all topics of the group are reset",
        "--to": "Use --to-earliest, --to-latest, --to-offset or --to-timestamp",
        "--topics": "Use --topic, once for each topic",
    },
    "configs": {
        "--entity-type --entity-name --entity-default --topic --broker --describe": (
            "Give the type and the name as arguments: `raftlog configs get topic orders`"
        ),
        "--alter --add-config": "Use `raftlog configs set topic orders NAME=VALUE`",
        "--delete-config": "Use `raftlog configs unset topic orders NAME`",
    },
    "acls": {
        "--add --allow-principal --operation": (
            "Use `raftlog acls allow USER OPERATION --topic TOPIC`"
        ),
        "--deny-principal": "Use `raftlog acls deny USER OPERATION --topic TOPIC`",
        "--principal": "Use `raftlog acls list --user USER`",
    },
    "apply": {"--dry-run --dry --validate-only --diff": "Use --check"},
    "log dump": {
        "--files": "Give the files as arguments: `raftlog log dump FILE`",
        "--print-data-log --deep-iteration": "Use --records",
    },
}
# These are for each command that has all the options which the hint names.
GENERAL_HINTS: Final[Mapping[str, str]] = {
    "--brokers --broker-list --bootstrap-servers --bootstrap --zookeeper": (
        "Use --bootstrap-server HOST:PORT, or -b"
    ),
    "-X --property --command-property --consumer-property --producer-property": _PROPERTIES,
    "--user --password --sasl-mechanism --tls-enabled": _PROPERTIES,
    "-F --config --command-config --consumer.config --producer.config": "Use --client-config FILE",
    "-J --format --output": "Use --json",
    "--since --timestamp": "Use --from WHEN, as in --from -10m",
    "--max-messages --limit": "Use --count N",
    "--force --no-confirm": "Use --yes",
    "--dry-run --dry": "Use --validate-only",
    "--follow": "Use --watch",
    "--watch": "Use --follow",
}


@contextmanager
def hinting(context: Any, arguments: Sequence[str]) -> Iterator[None]:
    """Add a hint to a usage error while these arguments are parsed."""
    given = list(arguments)  # The parser empties the list.
    try:
        yield
    except Exception as error:
        # typer does not export the classes of its usage errors.
        if hasattr(error, "format_message") and (text := _explained(context, error, given)):
            context.fail(text)
        raise


def refuse_format_as_topic(topics: Sequence[str]) -> None:
    """Raise ClientError for kcat's `-f FORMAT`, whose value is parsed as a topic here."""
    for topic in topics:
        if "%" in topic:  # No name of a topic has it.
            raise ClientError(
                f"no such topic: {topic}. -f means --follow here, and a record's value is %v. "
                f"{_FORMAT}"
            )


def _explained(context: Any, error: Any, arguments: list[str]) -> str | None:
    option = getattr(error, "option_name", None)
    if type(error).__name__ == "NoSuchOption" and (hint := _hint_for(context, error.option_name)):
        return f"No such option: {option}. {hint}"
    if option == "-d" and "--detach" in _options_of(context):
        return f"--dir/-d needs a path. {DETACH}"
    return _topic_hint(context, arguments)


def _hint_for(context: Any, option: str) -> str | None:
    # Kafka's tools choose the action with an option, as in `kafka-topics --list`.
    if option[2:] in getattr(context.command, "commands", ()):
        return f"Use `{context.command_path} {option[2:]}`"
    return hint_for_option(option, context.command_path.split()[1:], _options_of(context))


def hint_for_option(option: str, names: Sequence[str], own: set[str]) -> str | None:
    """Return the hint for an unknown option of the command with these names and `own` options."""
    for hints in (HINTS.get(" ".join(names), {}), HINTS.get(names[0], {}) if names else {}):
        for options, hint in hints.items():
            if option in options.split():
                return hint
    for options, hint in GENERAL_HINTS.items():
        if option in options.split() and own >= set(re.findall(r"--[\w-]+", hint)):
            return hint
    return None


def _options_of(context: Any) -> set[str]:
    """Return the options in the help. It hides the common ones that a command does not use."""
    shown = (each for each in context.command.params if not getattr(each, "hidden", False))
    return {name for each in shown for name in each.opts}


def _topic_hint(context: Any, arguments: list[str]) -> str | None:
    parameters = context.command.params
    first = next((each for each in parameters if each.param_type_name == "argument"), None)
    if first is None or "TOPIC" not in (first.metavar or "") or "--topic" in _options_of(context):
        return None
    for word, following in pairwise([*arguments, "TOPIC"]):
        option, _, attached = word.partition("=")
        topic = attached or following
        if option == "--topic" or (option == "-t" and not topic[:1].isdecimal()):
            return f"Give the topic without {option}: {context.command_path} {topic}"
    return None
