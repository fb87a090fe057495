"""Every command runs once in its plainest form, with and without a terminal.

Other tests mostly read `--json`, and so miss the code that prints for people.
"""

from __future__ import annotations

import io
import shlex
import sys
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest
import typer
from command_line import in_step, options_for
from raftlog_cli.main import make_app, run

from raftlog.ops.local.security.protection import AUTHORIZER
from raftlog.testing import Cluster
from tests.waiting import PATIENT


class Call(NamedTuple):
    """The arguments of a command, its exit status, and a text that it prints."""

    arguments: str = ""
    status: int | None = 0  # None if it depends on the machine.
    text: str = ""


def refused(arguments: str, text: str, *, status: int = 1) -> Call:
    return Call(arguments, status, text)


# They run in this order, in an empty folder and against one node. A command that would run for
# ever, or needs more than that, is run up to its refusal.
CALLS = {
    "chaos list": Call(text="at full speed"),
    "chaos format": Call(),
    "chaos check": Call("empty.jsonl"),
    "chaos run": refused("--scenario none", "none", status=2),
    "chaos client": refused("", "Missing", status=2),
    "docs": Call(text="tutorial"),
    "topics create": Call("orders"),
    "produce": Call("orders --file orders.jsonl"),
    "consume": Call("orders", text="tea"),
    "offsets": Call(text="orders"),
    "sql": Call("'select item from orders'", text="tea"),
    "sink": Call("orders --delta lake --until-end --name lake"),
    "mirror": Call("orders --from {servers} --to {servers} --as copy --until-end"),
    "capture": refused("nowhere orders", "postgresql://", status=2),
    "http": refused("orders --secret-file missing", "missing", status=2),
    "registry": refused("--certificate missing", "missing"),
    "console": refused("--path no/slash", "--path", status=2),
    "topics list": Call(text="orders"),
    "topics describe": Call("orders", text="orders"),
    "topics alter": Call("orders --config retention.ms=-1"),
    "topics add-partitions": Call("orders --to 12"),
    "topics elect-leaders": Call("orders"),
    "topics reassign": Call(),
    "topics accept-loss": Call("orders"),
    "jobs list": Call(text="lake"),
    "jobs describe": Call("lake", text="lake"),
    "jobs check": Call("jobs.toml", text="ok"),
    "jobs run": refused("missing.toml", "missing.toml", status=2),
    "jobs reload": refused("", "runs"),
    "jobs snapshot": refused("none orders", "none"),
    "jobs verify": refused("none", "none"),
    "jobs pause": refused("none", "none"),
    "jobs resume": refused("none", "none"),
    "jobs restart": refused("none", "none"),
    "jobs refill": refused("none", "none"),
    "jobs dismiss-bad-records": Call("lake"),
    "jobs remove": Call("lake"),
    "groups reset-offsets": Call("billing --topic orders --to-earliest --execute"),
    "groups list": Call(text="billing"),
    "groups describe": Call("billing", text="orders"),
    "groups remove-members": Call("billing --all --yes"),
    "groups retry-dead-letters": refused("billing", "dead-letter"),
    "groups dismiss-dead-letters": refused("billing", "dead-letter"),
    "groups skip-record": refused("billing --topic orders --partition 0 --offset 0", "billing"),
    "groups delete-offsets": Call("billing --topic orders:0 --yes"),
    "groups delete": Call("billing --yes"),
    "transactions list": Call(),
    "transactions describe": refused("none", "none"),
    "transactions find-hanging": Call(),
    "transactions abort": refused("none --yes", "none"),
    "configs set": Call("topic orders max.message.bytes=2000000"),
    "configs get": Call("topic orders", text="2000000"),
    "configs unset": Call("topic orders max.message.bytes"),
    "configs list": Call("topic", text="orders"),
    "apply": Call("--export", text="orders = {"),
    "users set": Call("anna --out anna.properties"),
    "users list": Call(text="anna"),
    "users delete": Call("anna --yes"),
    "acls allow": Call("anna read --topic orders"),
    "acls deny": Call("anna write --topic orders"),
    "acls list": Call(text="anna"),
    "acls remove": Call("--user anna --yes"),
    "quotas set": Call("producer_byte_rate=1000000 --user anna"),
    "quotas list": Call(text="anna"),
    "quotas unset": Call("producer_byte_rate --user anna"),
    "tokens list": refused("", "token"),
    "tokens create": refused("--out token.properties", "token"),
    "tokens renew": refused("none", "token"),
    "tokens delete": refused("none", "token"),
    "cluster describe": Call(),
    "cluster can-stop": refused("99", "has no node 99"),
    "cluster brokers": Call(),
    "cluster apis": Call(text="Produce"),
    "cluster history": Call(),
    "cluster log-dirs": Call(),
    "cluster scrub": Call("orders"),
    "cluster rebalance": Call(),
    "cluster features describe": Call(),
    "cluster features upgrade": Call(),
    "cluster features downgrade": Call("--feature group.version=0 --validate-only"),
    "cluster archive": refused("", "archive"),
    "cluster move-replicas": refused("--broker 1 --to /nowhere orders", "/nowhere"),
    "cluster add": Call("--dir added"),
    "cluster unregister": refused("1", "broker 1"),
    "cluster decommission": refused("1", "1"),
    "cluster replace": refused("1", "1"),
    "quorum status": Call(),
    "quorum add-voter": Call("1"),
    "quorum remove-voter": Call("99"),
    "doctor": Call(status=None),
    "metrics dashboard": Call(text="panels"),
    "metrics jobs": refused("--ignore none", "none", status=2),
    "log dump": Call("{data}/orders-0"),
    "log restore": refused("{data}", "set aside"),
    "log discard": refused("{data}", "set aside"),
    "topics delete-records": Call("orders --all --yes"),
    "topics delete": Call("orders --yes"),
    "quorum init": Call("--node-id 1 --voters 1@127.0.0.1:1 --dir node"),
    "service": Call("node", text="ExecStart"),
    "quorum recover": refused("missing", "missing"),
    "certificates issue": refused("--config node/server.properties", "--secure"),
    "disk accept": refused("missing", "missing"),
    "disk free": refused("missing orders", "missing", status=2),
    "migrate to-kafka": refused("missing", "missing"),
    "migrate from-kafka": refused("missing", "missing"),
    "start": refused("--insecure --set allow.insecure.listeners=false", "excludes", status=2),
    "restore": refused("missing", "missing"),
    "up": refused("--host 0.0.0.0", "--secure", status=2),
    "status": refused("", "`raftlog up` is not running"),
    "down": Call(),
    "profile add": Call("here"),
    "profile use": Call("here"),
    "profile list": Call(text="here"),
    "profile remove": Call("here"),
}
FILES = {
    "empty.jsonl": "",
    "orders.jsonl": '{"item": "tea"}\n',
    "jobs.toml": '[other]\nsink = "orders"\ndelta = "other"\n',
}
OPEN_TO_ALL = {"authorizer.class.name": AUTHORIZER, "super.users": "User:ANONYMOUS"}


def names_in(command: Any, *path: str) -> set[str]:
    if not hasattr(command, "commands"):
        return {" ".join(path)}
    return {name for word, part in command.commands.items() for name in names_in(part, *path, word)}


def test_every_command_has_a_call() -> None:
    assert CALLS.keys() == names_in(typer.main.get_command(make_app()))


class Stream(io.TextIOWrapper):
    """A file that can pass for a terminal."""

    is_terminal = False

    def isatty(self) -> bool:
        return self.is_terminal


def outcome_at(arguments: list[str], *, is_terminal: bool) -> tuple[int, str]:
    """Return the exit status of a command, and all that it has printed."""
    screen = Path("screen")
    screen.write_bytes(b"")
    with (
        Stream(screen.open("rb"), encoding="utf-8") as typed,
        Stream(screen.open("ab"), encoding="utf-8") as shown,
        mock.patch.multiple(sys, stdin=typed, stdout=shown, stderr=shown),
    ):
        typed.is_terminal = shown.is_terminal = is_terminal
        status = run(arguments)
    return status, screen.read_text(encoding="utf-8")


@pytest.mark.parametrize("is_terminal", [False, True], ids=["pipe", "terminal"])
def test_every_command_runs(
    is_terminal: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("COLUMNS", "200")
    for name, text in FILES.items():
        Path(name).write_text(text, encoding="utf-8")

    wrong = []
    with Cluster(1, PATIENT | OPEN_TO_ALL) as cluster:
        (data,) = (each.parent for each in Path(cluster.directory).rglob("meta.properties"))
        places = {"servers": cluster.bootstrap_servers, "data": data}
        for name, call in CALLS.items():
            words = [word.format(**places) for word in shlex.split(f"{name} {call.arguments}")]
            with in_step(cluster):
                status, text = outcome_at([*options_for(cluster), *words], is_terminal=is_terminal)
            if call.status not in (status, None) or call.text not in text or "--traceback" in text:
                wrong.append(f"{name}: status {status}: {text}")
    assert not wrong, "\n".join(wrong)
