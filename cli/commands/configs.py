"""`raftlog configs`: show and change the configs of topics, brokers, groups and client metrics."""

from __future__ import annotations

import textwrap
from dataclasses import asdict
from typing import Annotated, Final

import typer

from raftlog.clients.admin.configs import Config, ConfigAdmin, plain_documentation
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.configs import (
    ALL_BROKERS,
    DEFAULT_SOURCE,
    RESOURCE_TYPES,
    parse_changes,
    parse_resource,
)

from ..command import CommandSession, command
from ..completion import complete_resource_kind, complete_resource_name
from ..config_changes import change
from ..options import ValidateOption, YesOption
from ..terminal.output import print_json, print_list, print_rows, print_text

app = typer.Typer(
    help="Show and change the configs of topics, brokers, groups and client metrics.",
    no_args_is_help=True,
)

DOCUMENTATION_WIDTH: Final = 100

KindArgument = Annotated[
    str,
    typer.Argument(
        metavar="TYPE",
        help=f"One of {', '.join(RESOURCE_TYPES)}.",
        autocompletion=complete_resource_kind,
    ),
]
NameArgument = Annotated[
    str,
    typer.Argument(
        metavar="NAME",
        help=(
            "The name of the topic, group or subscription, the id of a broker, "
            f"or {ALL_BROKERS} for all brokers."
        ),
        autocompletion=complete_resource_name,
    ),
]


@command(app, "get")
def get(
    session: CommandSession,
    kind: KindArgument,
    name: NameArgument,
    keys: Annotated[
        list[str] | None, typer.Argument(metavar="CONFIG", help="Show only these configs.")
    ] = None,
    everything: Annotated[
        bool, typer.Option("--all", "-a", help="Include configs that have their default value.")
    ] = False,
    docs: Annotated[
        bool, typer.Option("--docs", help="Include the description of each config.")
    ] = False,
) -> None:
    """Show the configs that are set, and where each value comes from."""
    resource = parse_resource(kind, name)
    with connect(ConfigAdmin, session) as admin:
        found = admin.describe_configs(
            kind, name, keys=keys or None, with_documentation=docs
        ).values()
    configs = [config for config in found if everything or keys or config.source != DEFAULT_SOURCE]
    if session.as_json:
        print_json({"resource": resource.fields, "configs": [asdict(config) for config in configs]})
        return
    if not configs:
        print_text(f"all configs of {resource} have their default values; --all shows them")
        return
    print_rows(["name", "value", "source", "type"], [shown(config) for config in configs])
    if docs:
        for config in configs:
            print_text(f"\n{config.name}\n{documentation_text(config.documentation)}")


@command(app, "set")
def set_configs(
    session: CommandSession,
    kind: KindArgument,
    name: NameArgument,
    settings: Annotated[
        list[str],
        typer.Argument(
            metavar="CONFIG=VALUE",
            help="NAME=VALUE sets a config; NAME+=ITEM and NAME-=ITEM change a list.",
        ),
    ],
    validate_only: ValidateOption = False,
    yes: YesOption = False,
) -> int:
    """Set configs, or add items to a list and remove them."""
    return change(
        session,
        [parse_resource(kind, name)],
        parse_changes(settings),
        validate_only=validate_only,
        yes=yes,
    )


@command(app, "unset")
def unset(
    session: CommandSession,
    kind: KindArgument,
    name: NameArgument,
    keys: Annotated[list[str], typer.Argument(metavar="CONFIG")],
    validate_only: ValidateOption = False,
    yes: YesOption = False,
) -> int:
    """Return configs to their default values."""
    return change(
        session,
        [parse_resource(kind, name)],
        parse_changes((), keys),
        validate_only=validate_only,
        yes=yes,
    )


@command(app, "list")
def list_all(
    session: CommandSession,
    kind: Annotated[
        str | None,
        typer.Argument(
            metavar="TYPE",
            help=f"One of {', '.join(RESOURCE_TYPES)}.",
            autocompletion=complete_resource_kind,
        ),
    ] = None,
) -> None:
    """List the resources that can have configs.

    These are all topics and brokers, and the groups and client metrics subscriptions that have
    configs.
    """
    with connect(ConfigAdmin, session) as admin:
        rows = [
            {"type": resource.kind, "name": resource.name}
            for resource in admin.list_config_resources(kind)
        ]
    print_list(["type", "name"], rows, as_json=session.as_json)


def documentation_text(documentation: str | None) -> str:
    """Return the description of a config, indented and without Kafka's HTML."""
    text = plain_documentation(documentation or "(no description)")
    return textwrap.indent(textwrap.fill(text, DOCUMENTATION_WIDTH), "    ")


def shown(config: Config) -> dict[str, str | None]:
    source = f"{config.source}, read-only" if config.read_only else config.source
    return {
        "name": config.name,
        "value": "(hidden)" if config.sensitive else config.value,
        "source": source,
        "type": config.type,
    }
