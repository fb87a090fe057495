"""The source, the scripts and the requirements do not depend on one system."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SCRIPTS = sorted(
    path for path in (ROOT / "scripts").iterdir() if path.is_file() and path.suffix in ("", ".sh")
)
NOT_ON_MACOS = re.compile(
    r"\b(mapfile|readarray|coproc|nproc|realpath|tac)\b|\b(declare|local) -[Agn]|\bwait "
    r"-n|\|&|&>>|;;?&|\$\{\w+(,,?|\^\^?|@[A-Za-z])\}|\[-1\]"
    r"|(^|[|;&(] *)timeout |sed -[ir]|grep -\w*P|readlink -f|stat -c|date -d|sort "
    r"-\w*V|cp -\w*[lu]\b",
    re.MULTILINE,
)
KNOWS_THE_SYSTEM = re.compile(
    r"sys\.platform|os\.name\b|platform\.system|(import|from) "
    r"(fcntl|grp|msvcrt|pwd|resource|termios|winreg)\b"
)
PLATFORMS = {
    "Alpine": ["musllinux_1_1_x86_64", "musllinux_1_2_x86_64"],
    "Alpine on ARM": ["musllinux_1_1_aarch64", "musllinux_1_2_aarch64"],
    "Linux on ARM": ["manylinux2014_aarch64", "manylinux_2_28_aarch64"],
    "macOS 13": ["macosx_13_0_arm64"],
    "macOS 13 on Intel": ["macosx_13_0_x86_64"],
    "Windows": ["win_amd64"],
}
BUILT_WITHOUT_COMPILER = ("pysyncobj", "crcmod")


def requirements() -> dict[str, str]:
    lines = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"][
        "dependencies"
    ]
    return {re.split("[<=>]", line)[0]: line for line in lines}


def test_only_one_package_knows_the_system() -> None:
    sources = [
        path
        for folder in ("raftlog", "cli")
        for path in (ROOT / folder).rglob("*.py")
        if path.parent != ROOT / "raftlog" / "base" / "system"
    ]
    assert len(sources) > 500
    assert {
        path.name: found[0]
        for path in sources
        if (found := KNOWS_THE_SYSTEM.search(path.read_text(encoding="utf-8")))
    } == {}


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.name)
def test_a_script_needs_neither_bash_4_nor_gnu_tools(script: Path) -> None:
    code = re.sub(r"(?m)(^| )#.*", "", script.read_text(encoding="utf-8"))
    assert [found[0] for found in NOT_ON_MACOS.finditer(code)] == []


def downloaded_wheels(folder: Path, *options: str) -> dict[str, str]:
    """Return the version of each wheel that pip chooses for the plain installation."""
    wanted = [line for name, line in requirements().items() if name not in BUILT_WITHOUT_COMPILER]
    pip = [sys.executable, "-m", "pip", "download", "--quiet", "--dest", str(folder)]
    subprocess.run([*pip, *options, *wanted], check=True)
    return dict(wheel.name.split("-")[:2] for wheel in folder.glob("*.whl"))


@pytest.fixture(scope="module")
def newest(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return downloaded_wheels(tmp_path_factory.mktemp("here"))


# The result depends on the newest releases of other projects, so CI tries only one case.
@pytest.mark.long
@pytest.mark.parametrize("python", ["3.14", pytest.param("3.15", marks=pytest.mark.soak)])
@pytest.mark.parametrize(
    "system",
    [pytest.param(name, marks=[] if name == "Windows" else pytest.mark.soak) for name in PLATFORMS],
)
def test_the_plain_installation_has_wheels(
    system: str, python: str, newest: dict[str, str], tmp_path: Path
) -> None:
    target = ["--python-version", python, *(f"--platform={name}" for name in PLATFORMS[system])]
    there = downloaded_wheels(tmp_path, *target, "--only-binary", ":all:")
    # Without a wheel of the newest release, pip would build that release instead of taking an older
    # wheel.
    assert [name for name, version in there.items() if newest.get(name, version) != version] == []


@pytest.mark.long
@pytest.mark.parametrize(
    "names",
    [("crcmod",), pytest.param(BUILT_WITHOUT_COMPILER, marks=pytest.mark.soak)],
    ids=["one", "all"],
)
def test_the_other_packages_are_built_without_a_compiler(
    names: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CC", str(tmp_path / "missing"))
    wanted = [requirements()[name] for name in names]
    from_source = [
        "--use-pep517",
        "--no-cache-dir",
        "--no-binary",
        ",".join(BUILT_WITHOUT_COMPILER),
    ]
    subprocess.run(
        [
            sys.executable,
            "-m",
            "pip",
            "wheel",
            "--quiet",
            "--wheel-dir",
            str(tmp_path),
            *from_source,
            *wanted,
        ],
        check=True,
    )
    assert len(list(tmp_path.glob("*.whl"))) >= len(wanted)
