"""`raftlog profile`: give names to clusters, and choose the one that commands use."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from raftlog.base.text.passwords import without_passwords
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.profiles import Profile, Profiles, read_profiles, write_profiles

from ..command import CommandSession, command
from ..terminal.output import print_json, print_list, print_text

app = typer.Typer(help="Name clusters, and choose the one that commands use.", no_args_is_help=True)


def complete_profile(incomplete: str) -> list[str]:
    return [name for name in sorted(read_profiles().by_name) if name.startswith(incomplete)]


ProfileArgument = Annotated[str, typer.Argument(metavar="NAME", autocompletion=complete_profile)]


@command(
    app,
    "add",
    "-b kafka.example.com:9092 profile add shop",
    "--client-config raftlog-data/security/admin.properties profile add mine",
    unused=("timeout_s",),
)
def add(session: CommandSession, name: Annotated[str, typer.Argument(metavar="NAME")]) -> None:
    """Name the cluster that --bootstrap-server and --client-config describe.

    A profile that already has this name is replaced.
    """
    if not name or name.startswith("-") or not name.isprintable():
        raise InvalidArgument(f"{name!r} can't be the name of a profile")
    _ = session.servers  # Raises InvalidArgument for a wrong address.
    config = None if session.config is None else str(session.config.absolute())
    found = read_profiles()
    profile = Profile(session.bootstrap_servers, config)
    write_profiles(Profiles({**found.by_name, name: profile}, found.current))
    report(session, name, profile, f"profile {name}: {session.bootstrap_servers}")


@command(app, "use", "profile use shop", is_local=True)
def use(
    session: CommandSession,
    name: Annotated[
        str | None, typer.Argument(metavar="[NAME]", autocompletion=complete_profile)
    ] = None,
) -> None:
    """Let all commands use this cluster, unless an option or a variable names another one.

    Without a name, use no profile.
    """
    found = read_profiles()
    profile = None if name is None else shown(found.find(name))
    write_profiles(found._replace(current=name))
    if profile is None:
        line = "commands use no profile"
    else:
        line = f"commands use {name}: {profile.bootstrap_servers}"
    report(session, name, profile, line)


@command(app, "list", is_local=True)
def list_profiles(session: CommandSession) -> None:
    """List the profiles."""
    found = read_profiles()
    rows: list[dict[str, Any]] = [
        {"profile": name, **shown(profile)._asdict(), "current": name == found.current}
        for name, profile in found.by_name.items()
    ]
    if not session.as_json:
        rows = [row | {"current": "*" if row["current"] else ""} for row in rows]
    print_list(
        ["profile", "bootstrap_servers", "client_config", "current"], rows, as_json=session.as_json
    )


@command(app, "remove", is_local=True)
def remove(session: CommandSession, name: ProfileArgument) -> None:
    """Forget a profile. The cluster is not changed."""
    found = read_profiles()
    profile = shown(found.find(name))
    others = {each: kept for each, kept in found.by_name.items() if each != name}
    write_profiles(Profiles(others, None if found.current == name else found.current))
    report(session, name, profile, f"removed profile {name}")


def shown(profile: Profile) -> Profile:
    """Hide a password, which a file that was edited by hand may have in an address."""
    servers = profile.bootstrap_servers
    return profile._replace(bootstrap_servers=servers and without_passwords(servers, servers))


def report(session: CommandSession, name: str | None, profile: Profile | None, line: str) -> None:
    if session.as_json:
        print_json({"profile": name, **(profile or Profile(None, None))._asdict()})
    else:
        print_text(line)
