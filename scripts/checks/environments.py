"""Makes the environments of scripts/packages, and runs extras_tour.py in each."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

from checks.other_programs import ROOT, Skipped, from_conda_forge

PROJECT: Final = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
README_EXTRAS: Final = ("all", "delta", "postgres")
EXTRAS: Final = (*README_EXTRAS, "simulate", "iceberg")
NOT_ON_THE_NEWEST_PYTHON: Final = ("iceberg",)  # pyiceberg has no wheels for it.
# These two publish no wheels, and need no compiler.
WHEELS_ONLY: Final = ("--only-binary=:all:", "--no-binary=pysyncobj", "--no-binary=crcmod")
OLD_PYTEST: Final = "pytest==8.4.2"  # The kit's plugin runs in the user's pytest.
TEST_S_MAX: Final = 600 * float(os.environ.get("TEST_PATIENCE", "1"))
HELPERS: Final = ("tests/in_process.py", "scripts/clusters/postgres_server.py")
# These files import nothing of this tree but the helpers.
TOUR: Final = (
    "scripts/checks/extras_tour.py",
    "tests/node/network/test_tokens.py",
    "tests/node/storage/test_bucket_dialects.py",
)


def requirements(extras: Iterable[str]) -> Iterator[Requirement]:
    """Yield what raftlog needs with these extras on this system. Some come several times."""
    lines = list(PROJECT["dependencies"])
    for extra in extras:
        lines += PROJECT["optional-dependencies"][extra]
    for requirement in map(Requirement, lines):
        if requirement.name == PROJECT["name"]:
            yield from requirements(requirement.extras)
        elif requirement.marker is None or requirement.marker.evaluate():
            yield requirement


def bounds(operator: str, extras: Iterable[str]) -> set[tuple[str, str]]:
    """Return the package and the version of each bound with this operator."""
    return {
        (requirement.name, bound.version)
        for requirement in requirements(extras)
        for bound in requirement.specifier
        if bound.operator == operator
    }


def uv(*arguments: str | Path, **variables: str) -> bytes:
    command = [sys.executable, "-m", "uv", *arguments]
    return subprocess.check_output(command, env=os.environ | variables)


class Environment:
    """A virtual environment outside the source tree, so that only the wheel can be imported."""

    def __init__(self, place: Path, wheel: Path, python: str | Path = sys.executable) -> None:
        self._place = place
        self._wheel = wheel
        self._python = place / "venv" / "bin" / "python"
        uv("venv", "--quiet", "--python", python, place / "venv")
        (place / "pytest.ini").write_text("[pytest]\nmarkers =\n  long\n  soak\n", encoding="utf-8")

    def install(self, *wanted: str) -> None:
        uv("pip", "install", "--quiet", "--python", self._python, *WHEELS_ONLY, *wanted)

    def install_raftlog(self, extras: Iterable[str], *others: str) -> None:
        self.install(f"{self._wheel}[{','.join(extras)}]", "pytest-timeout", *others)

    def versions(self) -> dict[str, str]:
        listed = json.loads(uv("pip", "list", "--quiet", "--python", self._python, "--format=json"))
        return {package["name"]: package["version"] for package in listed}

    def test_kit(self) -> None:
        """Load all tests of the kit, and run some. scripts/wheel runs all."""
        shutil.copytree(ROOT / "tests" / "kit", self._place / "kit")
        self._pytest("kit", "-k", "fifty or command_line")

    def take_tour(self, extras: Iterable[str]) -> None:
        for path in (*HELPERS, *TOUR):
            shutil.copy(ROOT / path, self._place)
        absent = set(EXTRAS).difference(extras)
        chosen = " and ".join(f"not {extra}" for extra in absent)
        self._pytest(*(Path(path).name for path in TOUR), "-k", chosen)

    def _pytest(self, *arguments: str) -> None:
        # With -I, Python ignores PYTHONPATH, which names a folder of the source tree.
        command = [self._python, "-I", "-m", "pytest", "-q", "--disable-warnings", "--tb=short"]
        options = [f"--timeout={TEST_S_MAX}", "-m", "not long and not soak"]
        subprocess.run([*command, *options, *arguments], cwd=self._place, check=True)


def lowest_pins(extras: Iterable[str]) -> list[str]:
    # uv's `--resolution lowest-direct` would pass over a bound that another package does not allow.
    return [f"{name}=={version}" for name, version in sorted(bounds(">=", extras))]


def try_lowest(place: Path, wheel: Path) -> None:
    environment = Environment(place, wheel)
    environment.install_raftlog(["kit"], *lowest_pins(()))
    environment.test_kit()
    environment.install_raftlog(EXTRAS, OLD_PYTEST, *lowest_pins(EXTRAS))
    environment.take_tour(EXTRAS)


def try_newest(place: Path, wheel: Path) -> None:
    python = newest_python(place)
    subprocess.run([python, "--version"], check=True)
    environment = Environment(place, wheel, python)
    extras = [extra for extra in EXTRAS if extra not in NOT_ON_THE_NEWEST_PYTHON]
    environment.install_raftlog(extras)
    environment.take_tour(extras)


def newest_python(place: Path) -> str | Path:
    classifiers = [each for each in PROJECT["classifiers"] if ":: Python :: 3." in each]
    version = classifiers[-1].split()[-1]
    if installed := shutil.which(f"python{version}"):
        # It may be a shim of pyenv, which fails where a .python-version names another version.
        command = [installed, "-c", "import sys; print(sys.executable)"]
        asked = subprocess.run(command, cwd=place, capture_output=True, text=True, check=False)
        if asked.returncode == 0:
            return asked.stdout.strip()
    return from_conda_forge(place / "python", f"python={version}") / "python"


def try_beside(neighbour: str, place: Path, wheel: Path) -> None:
    environment = Environment(place, wheel)
    environment.install(neighbour)
    before = environment.versions()
    # Without pins, uv would solve a conflict by taking an old release of the neighbour.
    limited = dict(bounds("<", README_EXTRAS))
    pins = [f"{name}=={version}" for name, version in before.items() if name not in limited]
    environment.install_raftlog(README_EXTRAS, neighbour, *pins)
    after = environment.versions()
    changes = [
        f"{name} {old} by {after[name]}" for name, old in before.items() if after[name] != old
    ]
    print(
        f"of {len(before)} packages, raftlog has replaced {', '.join(changes) or 'none'}",
        flush=True,
    )
    environment.take_tour(README_EXTRAS)


def passes(name: str, wheel: Path) -> bool:
    print(f"the environment {name}:", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        try:
            if name == "lowest":
                try_lowest(Path(folder), wheel)
            elif name == "newest":
                try_newest(Path(folder), wheel)
            else:
                try_beside(name, Path(folder), wheel)
        except Skipped as reason:
            print(f"NOT TESTED: {name}: {reason}", flush=True)
            return False
        except subprocess.CalledProcessError:  # The program has said why.
            return False
    return True


def main(names: list[str]) -> None:
    with tempfile.TemporaryDirectory() as folder:
        # The variable makes the wheel pure, so that it suits every Python.
        uv(
            "build",
            "--quiet",
            "--python",
            sys.executable,
            "--out-dir",
            folder,
            ROOT,
            COMPILED_RAFTLOG="no",
        )
        (wheel,) = Path(folder).glob("*.whl")
        failed = [name for name in names if not passes(name, wheel)]
    if failed:
        sys.exit(f"FAILED: {', '.join(failed)}")


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except KeyboardInterrupt:
        sys.exit(130)
