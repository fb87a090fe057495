"""`raftlog cluster features`: show and change the levels of the cluster's features."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated

import typer

from raftlog.clients.admin.queries.features import (
    LEVEL_MAX,
    SAFE_DOWNGRADE,
    UNSAFE_DOWNGRADE,
    UPGRADE,
    highest_levels,
    list_features,
    update_features,
)
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument

from ...command import CommandSession, command, make_session
from ...common_options import given_to
from ...completion import names_from_cluster
from ...options import ValidateOption, parse_pairs
from ...outcomes import Outcome, report
from ...terminal.output import print_list, print_text
from .command import app as cluster_app

app = typer.Typer(
    help="Show and change the levels of the cluster's features, such as metadata.version."
)
cluster_app.add_typer(app, name="features")


def complete_feature(context: typer.Context, incomplete: str) -> list[str]:
    return names_from_cluster(
        context,
        incomplete,
        lambda brokers: (f"{feature.name}=" for feature in list_features(brokers)),
    )


FeatureOption = Annotated[
    list[str] | None,
    typer.Option(
        "--feature",
        "-f",
        metavar="NAME=LEVEL",
        help="A feature and its new level. Can be repeated.",
        autocompletion=complete_feature,
    ),
]


@app.callback(invoke_without_command=True)
def describe_by_default(context: typer.Context) -> None:
    """Show and change the levels of the cluster's features, such as metadata.version.

    Without a command, show them.
    """
    if context.invoked_subcommand is None:
        describe(make_session(given_to(context)))


@command(app, "describe")
def describe(session: CommandSession) -> None:
    """Show the level of each feature, and the lowest and highest level that the brokers support."""
    with Brokers(session) as brokers:
        rows = [
            {
                "feature": each.name,
                "level": each.level,
                "lowest": each.lowest,
                "highest": each.highest,
            }
            for each in list_features(brokers)
        ]
    print_list(["feature", "level", "lowest", "highest"], rows, as_json=session.as_json)


@command(app, "upgrade")
def upgrade(
    session: CommandSession, wanted: FeatureOption = None, validate_only: ValidateOption = False
) -> int:
    """Raise the levels of features, all or none.

    Without --feature, all features get the highest level that the nodes support. Afterwards, nodes
    that do not support a level can't join the cluster.
    """
    levels = parse_levels(wanted or ())
    if not levels:
        with Brokers(session) as brokers:
            levels = highest_levels(brokers)
        if not levels and not session.as_json:
            print_text("all features have their highest level")
    return update(session, levels, UPGRADE, validate_only=validate_only)


@command(app, "downgrade")
def downgrade(
    session: CommandSession,
    wanted: FeatureOption,
    unsafe: Annotated[bool, typer.Option("--unsafe", help="Allow the loss of metadata.")] = False,
    validate_only: ValidateOption = False,
) -> int:
    """Lower the levels of features, all or none."""
    return update(
        session,
        parse_levels(wanted or ()),
        UNSAFE_DOWNGRADE if unsafe else SAFE_DOWNGRADE,
        validate_only=validate_only,
    )


def update(
    session: CommandSession, levels: Mapping[str, int], upgrade_type: int, *, validate_only: bool
) -> int:
    """Change the levels, and report the result for each feature."""
    with Brokers(session) as brokers:
        problems = update_features(brokers, levels, upgrade_type, validate_only=validate_only)
    outcomes = [
        Outcome(name, {"feature": name, "level": level}, problems[name])
        for name, level in levels.items()
    ]
    verb = "could set" if validate_only else "set"
    return report(
        session,
        outcomes,
        done="updated",
        line=lambda outcome: f"{verb} {outcome.subject} to {outcome.fields['level']}",
        summary={"validate_only": validate_only},
    )


def parse_levels(wanted: Sequence[str]) -> dict[str, int]:
    """Parse the values of --feature into levels by feature name. Raises InvalidArgument."""
    levels = parse_pairs(wanted, "--feature")
    for level in levels.values():
        if not (level.isascii() and level.isdigit() and int(level) <= LEVEL_MAX):
            raise InvalidArgument(f"level {level!r} is not a number from 0 to {LEVEL_MAX}")
    return {name: int(level) for name, level in levels.items()}
