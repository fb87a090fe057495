"""Download the programs that some tests need, such as Kafka, PostgreSQL and Debezium.

Usage: python -m checks.other_programs DIRECTORY. It prints shell commands that make them available
to the tests, and it says on standard error which it could not get. It needs no root, and it
installs nothing outside DIRECTORY.
"""

from __future__ import annotations

import shlex
import shutil
import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "tests" / "conformance"), str(ROOT)]

from clusters import debezium, postgres_server, seaweed  # noqa: E402
from matrix import kcat, programs  # noqa: E402
from matrix.outcome import Skipped  # noqa: E402


def on_the_path(program: Path) -> str:
    return f'export PATH="$PATH":{shlex.quote(str(program.parent))}'


def kafka(place: Path) -> str:
    return (
        "export "
        f"KAFKA_CLASSPATH={shlex.quote(programs.built_with_maven(place, programs.KAFKA_JARS))}"
    )


def old_kafka(place: Path) -> str:
    classpaths = {
        variable: programs.built_with_maven(place / variable.lower(), jars)
        for variable, jars in programs.OLD_KAFKA_JARS.items()
    }
    return "\n".join(f"export {name}={shlex.quote(path)}" for name, path in classpaths.items())


def from_conda_forge(place: Path, package: str) -> Path:
    """Install a package into `place`, and return the directory of its programs. Raises Skipped."""
    if shutil.which("micromamba") is None:
        raise Skipped("micromamba is not installed")
    place.parent.mkdir(parents=True, exist_ok=True)
    command = ["micromamba", "create", "--yes", "-p", str(place), "-c", "conda-forge", package]
    programs.run(command, place.parent)
    return place / "bin"


def seaweedfs(place: Path) -> str:
    return on_the_path(from_conda_forge(place, f"seaweedfs={seaweed.VERSION}") / "weed")


def postgresql(version: int, place: Path) -> str:
    if version in postgres_server.installations():
        return ""
    directory = shlex.quote(str(from_conda_forge(place, f"postgresql={version}")))
    return f'export POSTGRES_PATH="${{POSTGRES_PATH:-}}":{directory}'


def kafka_plugin(place: Path) -> str:
    return f"export KAFKA_PLUGIN_CLASSPATH={shlex.quote(programs.tiered_storage_plugin(place))}"


def debezium_connector(place: Path) -> str:
    classpath = programs.built_with_maven(place, programs.DEBEZIUM_JARS)
    return f"export {debezium.CLASSPATH_VARIABLE}={shlex.quote(classpath)}"


PROGRAMS: Final[Mapping[str, Callable[[Path], str]]] = {
    "kcat": lambda place: on_the_path(programs.from_debian(place, kcat.PACKAGES)),
    "prometheus": lambda place: on_the_path(programs.from_debian(place, ("prometheus",))),
    "kafka": kafka,
    "seaweedfs": seaweedfs,
    "kafka-plugin": kafka_plugin,
    **{f"postgresql-{each}": partial(postgresql, each) for each in postgres_server.VERSIONS},
    "debezium": debezium_connector,
    "old-kafka": old_kafka,
}


def main(directory: Path) -> None:
    for name, download in PROGRAMS.items():
        shutil.rmtree(directory / name, ignore_errors=True)
        try:
            print(download(directory / name), flush=True)
            print(f"{name} is available", file=sys.stderr)
        except Skipped as reason:
            print(
                f"NOT TESTED: {name} could not be installed, so its tests are skipped: {reason}",
                file=sys.stderr,
            )


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
