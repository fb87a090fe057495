"""README's commands work in a copy of the source tree.

Only the packages that `scripts/up`, or the test kit's small installation, brings are available.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
from raftlog_cli.commands.docs import read_page

from raftlog.compile import missing_tools
from raftlog.ops.local.ports import free_ports

ROOT = Path(__file__).parents[3]
README = (ROOT / "README.md").read_text(encoding="utf-8")
TIMEOUT_S = 600
SCHEMAS = {
    "AVRO": '"int"',
    "JSON": '{"type":"object"}',
    "PROTOBUF": 'syntax = "proto3"; message M { int32 n = 1; }',
}
# The guides have these. They work with README's installation, too.
WITH_SCHEMA = (
    """echo '{"type":"record","name":"Payment","fields":[]}' > payment.avsc""",
    "echo '{}' | raftlog produce payments --registry local --schema payment.avsc",
)

CODE = "source" if missing_tools() else "partly compiled"  # What a new installation runs.

# CI sets UV_PROGRAM, so only the advised installations use pip. `--soak` uses pip for all.
pytestmark = [pytest.mark.long, pytest.mark.seeded]


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    for name in ("raftlog", "cli", "scripts"):
        shutil.copytree(ROOT / name, tmp_path / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("README.md", "LICENSE", "pyproject.toml", ".python-version"):
        shutil.copy(ROOT / name, tmp_path)
    (example,) = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
    (tmp_path / "test_example.py").write_text(example, encoding="utf-8")
    return tmp_path


def environment(**more: str) -> dict[str, str]:
    """Return the variables of a new terminal. Without compiling, pip needs half the time."""
    kept = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(
            ("RAFTLOG_", "KAFKA_", "PYTHON", "PYTEST", "VENV_", "COMPILED_", "VIRTUAL_ENV")
        )
    }
    path = os.pathsep.join(
        one for one in kept["PATH"].split(os.pathsep) if Path(one) != Path(sys.executable).parent
    )
    # pip reads the value as that of --compile.
    return kept | {"PATH": path, "PYTHON": sys.executable, "PIP_NO_COMPILE": "0"} | more


def shell(
    command: str, directory: Path, *, status: int = 0, **variables: str
) -> subprocess.CompletedProcess[str]:
    line = ["bash", "-e", "-o", "pipefail", "-c", f"source .venv/bin/activate; {command}"]
    done = subprocess.run(
        line,
        cwd=directory,
        env=environment(**variables),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert done.returncode == status, (command, done.stdout, done.stderr)
    return done


def code_of_nodes(tree: Path) -> str:
    """Return which code a node of the installation would run. Its compiled modules must load."""
    program = (
        "from raftlog.base import compiled; compiled.use(); "
        "import raftlog.base.protocol.record_scan; print(compiled.running_code())"
    )
    return shell(shlex.join(["python", "-P", "-c", program]), tree).stdout.strip()


def test_each_example_follows_the_installation_that_it_needs() -> None:
    assert "`pip install pytest`" in README.partition("```python")[0]
    # The extras for lakes include `tables`, which `raftlog sql` needs.
    needed = {"all", *re.findall(r"(?:--|capture )(delta|iceberg|postgres)", README)}
    before_the_tools = README.partition("\nraftlog http ")[0]
    (extras,) = re.findall(r'pip install -e "\.\[(.*?)\]"', before_the_tools)
    assert needed <= set(extras.split(","))


def test_the_run_of_a_service_is_that_of_the_guide() -> None:
    (block,) = re.findall(r"```console\n(\$ [^\n]* billing\.py\n.*?)```", README, re.DOTALL)
    assert block in read_page("own-service")


def test_the_tour(tree: Path) -> None:
    blocks = "".join(re.findall(r"```console\n(.*?)```", README, re.DOTALL))
    (clone, _), (start, _), (activate, _), *tour = re.findall(
        r"^\$ (.*?)(?: +# .*)?\n((?:[^$].*\n)*)", blocks, re.MULTILINE
    )
    assert clone.startswith("git clone ")  # The fixture `tree` stands for the clone.
    assert activate == "source .venv/bin/activate"
    tour = [each for each in tour if "billing.py" not in each[0]]  # That is the guide's program.
    assert len(tour) >= 2
    tour += [(each, "") for each in WITH_SCHEMA]
    first, *_, console, registry = free_ports(12)
    ports = [
        "--base-port",
        str(first),
        "--console-port",
        str(console),
        "--registry-port",
        str(registry),
    ]
    with subprocess.Popen(
        [start, "--json", "--registry", *ports],
        cwd=tree,
        env=environment(),
        stdout=subprocess.PIPE,
        text=True,
    ) as up:
        try:
            assert up.stdout is not None
            ready = next(event for event in map(json.loads, up.stdout) if event["event"] == "ready")
            assert all(address.startswith("http") for address in ready["services"].values()), ready
            assert shell("raftlog status", tree).stdout.count(f"  {CODE}") == 3
            for command, shown in [
                *tour,
                ("raftlog docs tutorial", ""),
                ("raftlog doctor --ignore disk-space", ""),
            ]:
                done = shell(command, tree, KAFKA_BOOTSTRAP_SERVERS=ready["bootstrap_servers"])
                if command.startswith("raftlog consume"):
                    assert sorted(done.stdout.replace(" ", "").splitlines()) == sorted(
                        shown.replace(" ", "").splitlines()
                    )
            for kind, text in SCHEMAS.items():
                body = json.dumps({"schemaType": kind, "schema": text}).encode()
                urllib.request.urlopen(
                    f"{ready['services']['schema registry']}/subjects/{kind}/versions",
                    body,
                    TIMEOUT_S,
                ).close()
            with urllib.request.urlopen(
                f"{ready['services']['console'].rstrip('/')}/schemas", timeout=TIMEOUT_S
            ) as page:
                assert b"payments-value" in page.read()
        finally:
            up.send_signal(signal.SIGINT)
            up.communicate(timeout=TIMEOUT_S)


def test_the_small_installation_runs_the_example_and_says_what_it_lacks(tree: Path) -> None:
    uv = os.environ.get("UV_PROGRAM")
    create = [sys.executable, "-m", "venv", tree / ".venv"]
    if uv:
        create.append("--without-pip")  # uv installs pip below, without compiling all of it.
    subprocess.run(create, check=True, timeout=TIMEOUT_S)
    pip = shlex.join([uv, "pip"]) if uv else "pip"
    shell(f"{pip} install -e . pip pytest confluent-kafka", tree)
    shell("pytest test_example.py", tree)
    assert code_of_nodes(tree) == CODE
    # The installation follows later changes of the clone.
    (tree / "raftlog" / "docs" / "later.md").write_text("# Later\n", encoding="utf-8")
    shell("raftlog docs later", tree)

    # From here on, only an installed copy is left.
    shell(f"{pip} install .", tree)
    for name in ("raftlog", "cli", "pyproject.toml"):
        (tree / name).rename(tree / f"{name}.gone")
    shell("pytest test_example.py", tree)
    assert code_of_nodes(tree) == CODE
    shell("raftlog docs tutorial", tree)
    first, *_, registry = free_ports(5)
    refused = shell(
        f"raftlog up --registry --no-console --base-port {first} --registry-port {registry}",
        tree,
        status=1,
    )
    assert not (tree / "raftlog-data").exists()
    shell(refused.stderr.partition("install it with: ")[2], tree)
    shell(
        """python -c 'from raftlog.base import extras; """
        """extras.require("it", extra="registry")' """,
        tree,
    )
