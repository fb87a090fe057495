"""Test many Kafka clients against three raftlog nodes and print a table of features.

The tests are in tests/conformance/matrix.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from clusters.local_cluster import LocalCluster, running_cluster

ROOT: Final = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "tests" / "conformance"), str(ROOT)]

from manual.pages import between  # noqa: E402
from matrix import programs, table  # noqa: E402
from matrix.aiokafka_client import Aiokafka  # noqa: E402
from matrix.bench import CLUSTER_SETTINGS, Bench  # noqa: E402
from matrix.client import Client  # noqa: E402
from matrix.confluent import Confluent  # noqa: E402
from matrix.features import FEATURES  # noqa: E402
from matrix.java_tools import JAVA_TOOLS  # noqa: E402
from matrix.kafka_python_client import KafkaPython  # noqa: E402
from matrix.kcat import Kcat  # noqa: E402
from matrix.outcome import FAILS, WORKS, Cell, Failure, Skipped, attempt  # noqa: E402
from matrix.programs import DEBEZIUM, FLINK, KAFKA, SOURCES, GoProgram, Java, KafkaJs  # noqa: E402

PAGE: Final = ROOT / "raftlog" / "docs" / "reference/clients.md"
TOOLS: Final = "Kafka's own command-line tools"
STATE: Final = "state restored from its changelog, windows, a join"
KILLED: Final = "exactly once, while nodes and the program are killed"


class Build(NamedTuple):
    """A program in Java.

    `make` puts it into a directory. The tests get the result, such as its class path, in the
    variable `variable`.
    """

    variable: str
    make: Callable[[Path], str]


class ProgramTest(NamedTuple):
    """A test that runs a program with its own cluster."""

    file: str
    chosen: str  # pytest's -k.
    build: Build | None = None


STREAMS: Final = Build(
    "STREAMS_CLASSPATH",
    partial(programs.built_with_maven, artifacts=programs.KAFKA_JARS, sources=SOURCES),
)
SMOKE_TEST: Final = Build(
    "SMOKE_TEST_CLASSPATH",
    partial(
        programs.built_with_maven, artifacts=programs.SMOKE_TEST_JARS, sources=SOURCES / "smoke"
    ),
)
KAFKA_TOOLS: Final = Build(
    "KAFKA_CLASSPATH", partial(programs.built_with_maven, artifacts=programs.KAFKA_JARS)
)
SECURE_CLIENTS: Final = {
    "confluent-kafka": "test_librdkafka",
    "aiokafka": "test_aiokafka",
    "kafka-python": "test_kafka_python",
    f"Java client {KAFKA}": "test_java",
}
PROGRAM_TESTS: Final[Mapping[str, Mapping[str, ProgramTest]]] = {
    "Stream processors": {
        f"Quix Streams 3.28.1: {STATE}": ProgramTest(
            "applications/test_streams.py", "quix and windows"
        ),
        f"Quix Streams 3.28.1: {KILLED}": ProgramTest(
            "applications/test_streams.py", "quix and exactly"
        ),
        f"Faust 0.15.3: {STATE}": ProgramTest("applications/test_streams.py", "faust"),
        f"Kafka Streams {KAFKA}: {STATE}": ProgramTest(
            "applications/test_streams.py", "kafka-streams and windows", STREAMS
        ),
        f"Kafka Streams {KAFKA}: {KILLED}": ProgramTest(
            "applications/test_streams.py", "kafka-streams and exactly", STREAMS
        ),
        f"Kafka Streams {KAFKA} with its own group protocol: {KILLED}": ProgramTest(
            "applications/test_streams_protocol.py", "words", STREAMS
        ),
        f"Kafka Streams {KAFKA} with its own group protocol: its smoke test, {KILLED}": ProgramTest(
            "applications/test_streams_smoke.py", "statistics", SMOKE_TEST
        ),
    },
    "TLS and logins": {
        **{
            f"{client}: {login}": ProgramTest(
                "data/test_secure_clients.py",
                f"{test} and {login}",
                KAFKA_TOOLS if test == "test_java" else None,
            )
            for client, test in SECURE_CLIENTS.items()
            for login in ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER")
            if (test, login) != ("test_kafka_python", "OAUTHBEARER")
        },
        "confluent-kafka, kafka-python: client certificates": ProgramTest(
            "data/test_secure_clients.py", "certificates"
        ),
        "kafka-configs (users), kafka-delegation-tokens": ProgramTest(
            "data/test_secure_clients.py", "tools", KAFKA_TOOLS
        ),
    },
    "Data integration, exactly once, while nodes are killed": {
        (
            f"Kafka Connect {KAFKA}, Debezium {DEBEZIUM}: a PostgreSQL table, copied to another"
        ): ProgramTest(
            "applications/test_data_integration.py",
            "debezium",
            Build(
                "DEBEZIUM_CLASSPATH",
                partial(programs.built_with_maven, artifacts=programs.DEBEZIUM_JARS),
            ),
        ),
        f"Flink {FLINK}: a topic, copied to another": ProgramTest(
            "applications/test_data_integration.py",
            "flink",
            Build(
                "FLINK_CLASSPATH",
                partial(
                    programs.built_with_maven,
                    artifacts=programs.FLINK_JARS,
                    sources=SOURCES / "flink",
                ),
            ),
        ),
    },
    "A cluster that moves to Apache Kafka and back": {
        (
            f"Kafka {KAFKA}: records, offsets, transactions, configs, users and ACLs stay, "
            "and a producer goes on"
        ): ProgramTest("apache_kafka/test_kafka_and_back.py", "apache", KAFKA_TOOLS),
        f"Kafka {KAFKA}: a broker of raftlog works under its controller": ProgramTest(
            "apache_kafka/test_jvm_controller.py", "raftlog", KAFKA_TOOLS
        ),
    },
    "Schema registry that stores its schemas in raftlog": {
        (
            f"Apicurio Registry {programs.APICURIO}: Avro, JSON Schema and Protobuf, "
            "with `raftlog` and confluent-kafka"
        ): ProgramTest(
            "cli/test_cli_registry.py",
            "not context",  # Apicurio has none.
            Build("APICURIO_DIRECTORY", programs.apicurio_registry),
        ),
    },
}


def all_clients() -> list[Client]:
    return [
        Confluent(),
        Aiokafka(),
        KafkaPython(),
        Kcat(),
        Java(),
        GoProgram("franz-go", "franz"),
        GoProgram("sarama", "sarama"),
        GoProgram("kafka-go", "kafkago"),
        KafkaJs(),
    ]


def main() -> int:
    asked = arguments()
    chosen = [
        client
        for client in all_clients()
        if (client.name in asked.clients if asked.clients else asked.all or not client.is_fetched)
    ]
    results = table.Results()
    with tempfile.TemporaryDirectory(prefix="raftlog-clients-") as directory:
        ready = [client for client in chosen if is_prepared(client, Path(directory), results)]
        with running_cluster(3, settings=CLUSTER_SETTINGS, metrics=True) as cluster:
            for client in ready:
                run(client, cluster, asked.only, results)
        if asked.all:
            run_program_tests(Path(directory), asked.only, results)
    groups = {group: list(checks) for group, checks in FEATURES.items()}
    if not asked.only:
        full = table.in_full(results, groups)
        short = table.in_short(results, groups)
        print(f"\n{full}\n{short}")
        if asked.write:
            text = between(PAGE.read_text(encoding="utf-8"), "clients", short)
            PAGE.write_text(between(text, "features", full), encoding="utf-8")
    return verdict(results)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/conformance", description=__doc__)
    parser.add_argument(
        "--all",
        action="store_true",
        help="also test clients that must be downloaded with Maven, Go and npm",
    )
    parser.add_argument(
        "--write", action="store_true", help=f"write the tables to {PAGE.relative_to(ROOT)}"
    )
    parser.add_argument(
        "--only",
        type=re.compile,
        metavar="REGEX",
        help="run only features and tools whose names match; writes no tables",
    )
    parser.add_argument("clients", nargs="*", help="test only these clients")
    asked = parser.parse_args()
    known = [client.name for client in all_clients()]
    if unknown := set(asked.clients) - set(known):
        parser.error(f"unknown client: {', '.join(sorted(unknown))}; known are {', '.join(known)}")
    return asked


def is_prepared(client: Client, directory: Path, results: table.Results) -> bool:
    """Download and build the client. True if it is available."""
    print(f"{client.name}: preparing", flush=True)
    try:
        client.prepare(directory)
    except Skipped as reason:
        results.skipped.append(f"{client.name}: {reason}")
        print(f"SKIPPED {results.skipped[-1]}", flush=True)
        return False
    return True


def run(
    client: Client, cluster: LocalCluster, only: re.Pattern[str] | None, results: table.Results
) -> None:
    """Test all features with one client. The Java client also runs Kafka's command-line tools."""
    client.start(cluster.bootstrap_servers)
    bench = Bench(client, cluster)
    column = results.columns.setdefault(f"{client.name} {client.version}", {})
    for group, checks in FEATURES.items():
        for name, check in checks.items():
            if only is None or only.search(f"{group}: {name}"):
                column[group, name] = reported(
                    f"{client.name:15} {group}: {name}", partial(check, bench)
                )
    client.stop()
    if isinstance(client, Java):
        tools = results.programs.setdefault(TOOLS, {})
        for name, tool in JAVA_TOOLS.items():
            if only is None or only.search(name):
                tools[name] = reported(name, partial(tool, bench))


def run_program_tests(
    directory: Path, only: re.Pattern[str] | None, results: table.Results
) -> None:
    """Run the tests of stream processors and of data integration."""
    for heading, tests in PROGRAM_TESTS.items():
        rows = results.programs.setdefault(heading, {})
        for name, test in tests.items():
            if only is None or only.search(name):
                try:
                    rows[name] = reported(name, partial(run_program_test, test, directory))
                except Skipped as reason:
                    results.skipped.append(f"{name}: {reason}")
                    print(f"SKIPPED {results.skipped[-1]}", flush=True)


def run_program_test(test: ProgramTest, directory: Path) -> None:
    """Run one test with pytest. Raises Failure and Skipped."""
    settings = {**os.environ}
    if test.build is not None:
        settings[test.build.variable] = test.build.make(directory / test.chosen)
    argv = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-rs",
        "-m",
        "",
        str(ROOT / "tests" / "conformance" / test.file),
        "-k",
        test.chosen,
    ]
    done = subprocess.run(argv, env=settings, capture_output=True, text=True, check=False)
    lines = done.stdout.splitlines()
    if done.returncode:
        raise Failure(next((line for line in lines if line.startswith("E ")), "no test ran"))
    for line in lines:
        if line.startswith("SKIPPED"):
            raise Skipped(line.rpartition(": ")[2])


def reported(what: str, check: Callable[[], None]) -> Cell:
    cell = attempt(check)
    print(f"{what:60} {cell.shown:12} {cell.took_s:5.1f} s  {cell.why}", flush=True)
    return cell


def verdict(results: table.Results) -> int:
    shown = [cell.shown for _, cell in results.cells()]
    print(
        f"conformance: {shown.count(WORKS)} passed, {shown.count(FAILS)} failed, "
        f"{len(results.skipped)} skipped"
    )
    return 1 if FAILS in shown or WORKS not in shown else 0


if __name__ == "__main__":
    sys.exit(main())
