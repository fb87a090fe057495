"""The examples and recipes of the test kit's guide, exactly as printed.

Together they are one small project with tests.
"""

from __future__ import annotations

import importlib.util
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from raftlog_cli.commands.docs import read_page

GUIDE = read_page("testing")
BLOCKS = re.findall(r"```python\n(# (\S+)\n.*?)```(?:\n\n```text\n(.*?)```)?", GUIDE, re.DOTALL)
FILES = {name: content for content, name, _ in BLOCKS}
# Of the tests that are meant to fail.
OUTPUTS = {name: output for _, name, output in BLOCKS if output}

# It needs an older confluent-kafka than the others. scripts/test creates this environment.
QUIX = "test_quix_streams.py"
QUIX_PYTHON = Path(os.environ.get("VIRTUAL_ENV", sys.prefix), "streams", "bin", "python")

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("shop")
    for name, content in FILES.items():
        (directory / name).write_text(content, encoding="utf-8")
    return directory


@pytest.fixture(scope="module")
def output(project: Path) -> str:
    """What pytest prints for all tests whose packages are installed here."""
    return run_pytest(
        project,
        sys.executable,
        *(name for name in FILES if name.startswith("test_") and not missing_packages(name)),
    )


def run_pytest(project: Path, python: str | Path, *names: str) -> str:
    command = [python, "-X", "utf8", "-m", "pytest", "-rA", "-p", "no:cacheprovider", *names]
    return subprocess.run(
        command, cwd=project, capture_output=True, encoding="utf-8", check=False
    ).stdout


def missing_packages(name: str) -> list[str]:
    imported = re.findall(r"^(?:from|import) (\w+)", FILES[name], re.MULTILINE)
    return [
        package
        for package in imported
        if f"{package}.py" not in FILES and importlib.util.find_spec(package) is None
    ]


@pytest.mark.parametrize("name", [name for name in FILES if name.startswith("test_")])
def test_it_does_what_the_guide_says(name: str, project: Path, output: str) -> None:
    if name == QUIX and QUIX_PYTHON.exists():
        output = run_pytest(project, QUIX_PYTHON, name)
    elif name == QUIX and sys.platform == "win32" and missing_packages(name):
        pytest.skip("Windows has no separate environment for Quix Streams")
    elif missing := missing_packages(name):
        pytest.skip(f"{name} needs {', '.join(missing)}")
    results = set(re.findall(rf"^([A-Z]+) {name}", output, re.MULTILINE))
    assert results == {"FAILED" if name in OUTPUTS else "PASSED"}, output
    printed = without_numbers(output)
    for line in OUTPUTS.get(name, "").replace("...\n", "").splitlines():
        assert without_numbers(line) in printed


def without_numbers(text: str) -> str:
    """Replace what differs between two runs: times, ports, offsets."""
    return re.sub(r"[\d.:]+", "N", text)
