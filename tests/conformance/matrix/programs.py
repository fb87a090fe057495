"""Clients that run as separate programs.

They read and write lines of JSON, see tests/conformance/clients/serve.go.
"""

from __future__ import annotations

import inspect
import json
import os
import queue
import shlex
import shutil
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import fields, is_dataclass
from functools import wraps
from pathlib import Path
from typing import Any, Final

from .client import Client, Member, Membership, Place, Record, Refused
from .outcome import WAIT_S, Failure, NotOffered, Skipped

SOURCES: Final = Path(__file__).resolve().parent.parent / "clients"
PREPARE_TIMEOUT_S: Final = 900
ANSWER_TIMEOUT_S: Final = 120.0

# The oldest toolchains that may build and run the programs.
GO_VERSION: Final = "1.27"
JAVA_VERSION: Final = "25"
NODE_VERSION: Final = "26"
JAVAC: Final = ("javac", "--release", JAVA_VERSION)

# Pinned, because the table names the versions.
KAFKA: Final = "4.4.0"
KAFKAJS: Final = "2.2.4"
GO_MODULES: Final[Mapping[str, Mapping[str, str]]] = {
    "franz": {
        "github.com/twmb/franz-go": "v1.22.6",
        "github.com/twmb/franz-go/pkg/kadm": "v1.20.1",
        "github.com/twmb/franz-go/pkg/kmsg": "v1.15.3",
    },
    "sarama": {"github.com/IBM/sarama": "v1.63.0"},
    "kafkago": {"github.com/segmentio/kafka-go": "v0.4.51"},
}


KAFKA_JARS: Final[Mapping[str, str]] = {
    f"org.apache.kafka:{name}": KAFKA for name in ("kafka_2.13", "kafka-tools", "kafka-streams")
}
# Releases with ZooKeeper, by the variable for their class path: the oldest that the tools support,
# and the last of Kafka 2. Their own ZooKeeper may be too old for today's Java.
OLD_KAFKA_JARS: Final[Mapping[str, Mapping[str, str]]] = {
    variable: {f"org.apache.kafka:{name}": version, "org.apache.zookeeper:zookeeper": "3.5.9"}
    for variable, name, version in (
        ("KAFKA_2_1_CLASSPATH", "kafka_2.12", "2.1.1"),
        ("KAFKA_2_8_CLASSPATH", "kafka_2.13", "2.8.2"),
    )
}
PLUGIN_JARS: Final[Mapping[str, str]] = {
    f"io.aiven:tiered-storage-for-apache-kafka-{name}": "1.0.0"
    for name in ("core", "storage-filesystem")
}
DEBEZIUM: Final = "3.7.1.Final"
FLINK: Final = "2.2.1"
SPARK: Final = "4.3.0"
TELEGRAF: Final = "v1.37.2"
COLLECTOR: Final = "v0.165.0"  # The version of OpenTelemetry's collector.
COLLECTOR_STABLE: Final = "v1.71.0"  # The same release, for its stable modules.
# The last version of Kafka Streams that was published with its smoke test. It tests the clients of
# KAFKA.
STREAMS_TESTS: Final = "4.3.0"
APICURIO: Final = "3.3.3"
LOGGING: Final[Mapping[str, str]] = {"org.slf4j:slf4j-simple": "1.7.36"}  # Writes to stderr.
SMOKE_TEST_JARS: Final[Mapping[str, str]] = KAFKA_JARS | {
    f"org.apache.kafka:{name}:test": STREAMS_TESTS for name in ("kafka-streams", "kafka-clients")
}
DEBEZIUM_JARS: Final[Mapping[str, str]] = {
    "org.apache.kafka:connect-runtime": KAFKA,
    "io.debezium:debezium-connector-postgres": DEBEZIUM,
    **LOGGING,
}
FLINK_JARS: Final[Mapping[str, str]] = {
    **{
        f"org.apache.flink:{name}": FLINK
        for name in ("flink-clients", "flink-streaming-java", "flink-connector-base")
    },
    "org.apache.flink:flink-connector-kafka": "5.0.0-2.2",
    **LOGGING,
}
SPARK_JARS: Final[Mapping[str, str]] = {
    f"org.apache.spark:{name}_2.13": SPARK for name in ("spark-sql", "spark-sql-kafka-0-10")
}
COLLECTOR_MODULES: Final[Mapping[str, str]] = {
    "github.com/open-telemetry/opentelemetry-collector-contrib/exporter/kafkaexporter": COLLECTOR,
    **{
        f"go.opentelemetry.io/collector/{name}": COLLECTOR
        for name in ("otelcol", "service", "exporter/otlphttpexporter", "receiver/otlpreceiver")
    },
    **{
        f"go.opentelemetry.io/collector/confmap/provider/{name}": COLLECTOR_STABLE
        for name in ("envprovider", "fileprovider")
    },
}
# With all its plugins, Telegraf would need hundreds of further modules.
TELEGRAF_TAGS: Final = (
    "custom,inputs.tail,outputs.kafka,outputs.http,"
    "parsers.influx,serializers.influx,serializers.json"
)


def plain(value: Any) -> Any:
    """Convert a value to JSON types: records to objects, partitions to lists."""
    if isinstance(value, Record):
        return value._asdict()
    if isinstance(value, str | bytes | Mapping) or not hasattr(value, "__iter__"):
        return value
    return [plain(each) for each in value]


def named(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield an argument with its name, or each field of a dataclass."""
    if is_dataclass(value):
        for each in fields(value):
            yield each.name, plain(getattr(value, each.name))
    else:
        yield name, plain(value)


def as_record(found: Mapping[str, Any]) -> Record:
    return Record(
        **{**found, "headers": tuple((key, value) for key, value in found["headers"] or ())}
    )


def as_sizes(found: list[Any]) -> dict[Place, int]:
    return {Place(topic, partition): number for topic, partition, number in found}


DECODERS: Final[Mapping[str, Callable[[Any], Any]]] = {
    "read": lambda found: [as_record(each) for each in found],
    "committed": tuple,
    "group_offsets": as_sizes,
    "log_dirs": as_sizes,
    "reassignments": lambda found: [Place(*each) for each in found],
}


def asking(verb: str) -> Callable[..., Any]:
    """Return a method that sends this operation to the program.

    It has the arguments of the same method in Client.
    """
    declared = inspect.signature(getattr(Client, verb))

    @wraps(getattr(Client, verb))
    def ask(self: Program, *arguments: Any, **options: Any) -> Any:
        bound = declared.bind(self, *arguments, **options)
        bound.apply_defaults()
        result = self.ask(
            verb,
            {
                name: value
                for given in list(bound.arguments.items())[1:]
                for name, value in named(*given)
            },
        )
        return DECODERS.get(verb, lambda found: found)(result)

    return ask


class Program(Client):
    """A process that handles one request after the other. It starts with the first one."""

    is_fetched = True
    has_share_groups = False
    argv: list[str]

    def __init__(self) -> None:
        self._process: subprocess.Popen[str] | None = None
        self._answers: queue.Queue[str] = queue.Queue()

    def ask(self, verb: str, arguments: Mapping[str, Any]) -> Any:
        """Send a request.

        Raises Refused, NotOffered, and Failure if the program exits or does not respond.
        """
        if self._process is None or self._process.poll() is not None:
            self._begin()
        assert self._process is not None
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps({"verb": verb, "args": arguments}) + "\n")
        self._process.stdin.flush()
        try:
            line = self._answers.get(timeout=ANSWER_TIMEOUT_S)
        except queue.Empty:
            self.stop()
            raise Failure(f"{verb} did not finish within {ANSWER_TIMEOUT_S:.0f} s") from None
        answer = json.loads(line)
        if "refused" in answer:
            raise Refused(answer["refused"])
        if "not_offered" in answer:
            raise NotOffered
        return answer["result"]

    def member(self, wanted: Membership) -> Member:
        if wanted.protocol == "share" and not self.has_share_groups:
            raise NotOffered
        return ProgramMember(
            [
                *self.argv,
                self.bootstrap_servers,
                "member",
                json.dumps(dict(named("wanted", wanted))),
            ]
        )

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def _begin(self) -> None:
        pipe = subprocess.PIPE
        process = subprocess.Popen(
            [*self.argv, self.bootstrap_servers],
            stdin=pipe,
            stdout=pipe,
            stderr=pipe,
            text=True,
            bufsize=1,
        )
        self._process = process
        self._answers = queue.Queue()
        threading.Thread(target=self._listen, args=(process, self._answers), daemon=True).start()

    @staticmethod
    def _listen(process: subprocess.Popen[str], answers: queue.Queue[str]) -> None:
        assert process.stdout is not None
        assert process.stderr is not None
        complaints: list[str] = []
        reading = threading.Thread(
            target=lambda: complaints.extend(process.stderr or ()), daemon=True
        )
        reading.start()
        for line in process.stdout:
            if line.startswith("{"):
                answers.put(line)
        reading.join(1)
        answers.put(json.dumps({"refused": f"the program exited: {innermost(complaints)}"}))


for _verb in (
    "produce", "read", "seek", "pause", "offset_for", "commit", "committed", "copy", "fence",
    "create_topic", "delete_topic", "add_partitions", "list_topics", "describe_topic",
    "describe_config", "alter_config", "replace_config", "delete_records", "list_offsets",
    "list_groups", "describe_group", "delete_group",
    "group_offsets", "alter_offset", "delete_offset",
    "describe_cluster", "elect_leader", "reassign", "reassignments", "log_dirs",
):  # fmt: skip
    setattr(Program, _verb, asking(_verb))


def innermost(said: list[str]) -> str:
    """Return the last line that names an error, or the last line."""
    lines = [line.strip() for line in said if line.strip() and "SLF4J" not in line]
    errors = [line for line in lines if "Exception" in line or "Error" in line or "error" in line]
    return (errors or lines or ["no output"])[-1][:300]


class ProgramMember(Member):
    """A group member as a process, which prints its partitions and records until SIGTERM.

    Raises NotOffered if the client lacks the feature.
    """

    def __init__(self, argv: list[str]) -> None:
        super().__init__()
        self._said: list[str] = []
        self._begun = threading.Event()
        self._not_offered = False
        self._closing = False
        self._process = subprocess.Popen(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._thread = threading.Thread(target=self._listen, daemon=True)
        self._thread.start()
        self._begun.wait(WAIT_S)
        if self._not_offered:
            self._process.wait(WAIT_S)
            raise NotOffered

    def problem(self) -> str:
        return "" if self._closing or self._process.poll() is None else innermost(self._said)

    def close(self) -> None:
        self._closing = True
        self._process.terminate()
        try:
            self._process.wait(WAIT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
            raise Failure("the member does not stop") from None
        finally:
            self._thread.join()

    def told(self, line: str) -> bool:
        """Handle a line about the member's state. Return False for other lines."""
        if not line.startswith("{"):
            return False
        event = json.loads(line)
        if "assigned" in event:
            self.holds(event["assigned"])
        elif "value" in event:
            self.values.append(event["value"])
        self._not_offered = "not_offered" in event
        return True

    def _listen(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            if self.told(line):
                self._begun.set()
            else:
                self._said.append(line)
        self._begun.set()


class GoProgram(Program):
    def __init__(self, name: str, source: str) -> None:
        super().__init__()
        self.name = name
        self._source = source
        self.version = next(iter(GO_MODULES[source].values()))
        self.hashes_like_java = source != "sarama"  # sarama uses FNV.
        self.reads_newer_subscriptions = source != "kafkago"

    def prepare(self, directory: Path) -> None:
        sources = (SOURCES / "serve.go", *(SOURCES / self._source).glob("*.go"))
        program = directory / self._source / "client"
        self.argv = [str(built_with_go(program, GO_MODULES[self._source], sources))]


class KafkaJs(Program):
    name = "kafkajs"
    codecs = ("gzip",)  # The others need plugins by other authors.
    version = KAFKAJS

    def prepare(self, directory: Path) -> None:
        if shutil.which("node") is None or shutil.which("npm") is None:
            raise Skipped("node and npm are not installed")
        place = directory / self.name
        place.mkdir(parents=True)
        package = {"engines": {"node": f">={NODE_VERSION}"}, "dependencies": {"kafkajs": KAFKAJS}}
        (place / "package.json").write_text(json.dumps(package), encoding="utf-8")
        options = ["--engine-strict", "--no-audit", "--no-fund", "--no-package-lock"]
        run(["npm", "install", *options], place)
        shutil.copy(SOURCES / "kafkajs.js", place / "client.js")
        self.argv = ["node", str(place / "client.js")]


class Java(Program):
    """Apache Kafka's own clients.

    Their jars also contain the command-line tools and Kafka Streams.
    """

    name = "java"
    version = KAFKA
    has_share_groups = True

    def prepare(self, directory: Path) -> None:
        place = directory / self.name
        self.class_path = built_with_maven(place, KAFKA_JARS, SOURCES)
        self.jars = str(place / "lib" / "*")
        self.argv = [*JVM, "-cp", self.class_path, "Clients"]


def built_with_go(
    program: Path,
    modules: Mapping[str, str],
    sources: Sequence[Path],
    *,
    package: str = ".",
    tags: str = "",
) -> Path:
    """Build a program in a new directory, with these versions of modules. Raises Skipped."""
    if shutil.which("go") is None:
        raise Skipped("go is not installed")
    place = program.parent
    place.mkdir(parents=True)
    for source in sources:
        shutil.copy(source, place)
    (place / "go.mod").write_text(f"module conformance\n\ngo {GO_VERSION}\n", encoding="utf-8")
    run(["go", "get", *(f"{module}@{version}" for module, version in modules.items())], place)
    run(["go", "build", "-mod=mod", f"-tags={tags}", "-p", "1", "-o", program.name, package], place)
    return program


def telegraf(place: Path) -> Path:
    module = "github.com/influxdata/telegraf"
    main = f"{module}/cmd/telegraf"
    return built_with_go(
        place / "telegraf", {module: TELEGRAF}, (), package=main, tags=TELEGRAF_TAGS
    )


def collector(place: Path) -> Path:
    return built_with_go(place / "otelcol", COLLECTOR_MODULES, [SOURCES / "collector" / "main.go"])


def built_with_maven(place: Path, artifacts: Mapping[str, str], sources: Path | None = None) -> str:
    """Download artifacts and all that they need, and compile the sources in a directory.

    Return the class path. Raises Skipped.

    `artifacts` has the version of each "group:name" or "group:name:classifier".
    """
    if any(shutil.which(tool) is None for tool in ("java", "javac", "mvn")):
        raise Skipped("a JDK and Maven are not installed")
    place.mkdir(parents=True)
    wanted = ""
    for artifact, version in artifacts.items():
        group, name, *classifier = artifact.split(":")
        more = "".join(f"<classifier>{each}</classifier>" for each in classifier)
        wanted += (
            f"<dependency><groupId>{group}</groupId><artifactId>{name}</artifactId>"
            f"<version>{version}</version>{more}</dependency>"
        )
    head = (
        "<project><modelVersion>4.0.0</modelVersion><groupId>conformance</groupId>"
        "<artifactId>conformance</artifactId><version>1</version>"
    )
    (place / "pom.xml").write_text(
        f"{head}<dependencies>{wanted}</dependencies></project>", encoding="utf-8"
    )
    run(["mvn", "-q", "-B", "dependency:copy-dependencies", "-DoutputDirectory=lib"], place)
    jars = str(place / "lib" / "*")
    if sources is not None:
        run(
            [
                *JAVAC,
                "-cp",
                jars,
                "-d",
                "classes",
                *(str(source) for source in sorted(sources.glob("*.java"))),
            ],
            place,
        )
    return f"{place / 'classes'}:{jars}"


def tiered_storage_plugin(place: Path) -> str:
    """Download Aiven's plugin for a directory, and build the class that it lacks.

    Return the class path that follows Kafka's. Raises Skipped.
    """
    return built_with_maven(place, PLUGIN_JARS, SOURCES / "plugin")


def from_debian(place: Path, packages: Sequence[str]) -> Path:
    """Return the program with the name of the first package. Raises Skipped.

    If it is not installed, Debian's packages are unpacked in `place`, which needs no root.
    """
    name = packages[0]
    if installed := shutil.which(name):
        return Path(installed)
    unpack_from_debian(place, packages)
    libraries = ":".join(sorted({str(library.parent) for library in place.rglob("*.so*")}))
    program = place / name
    unpacked = shlex.quote(str(place / "usr" / "bin" / name))
    program.write_text(
        f'#!/bin/sh\nLD_LIBRARY_PATH={shlex.quote(libraries)} exec {unpacked} "$@"\n',
        encoding="utf-8",
    )
    program.chmod(0o755)
    run([str(program), "-h"], place)  # A library may be missing.
    return program


def unpack_from_debian(place: Path, packages: Sequence[str]) -> None:
    """Download packages of Debian, and unpack them in `place`. Raises Skipped."""
    if shutil.which("apt-get") is None or shutil.which("dpkg") is None:
        raise Skipped(f"{packages[0]} is not installed, and this system has no apt-get")
    (place / "lists" / "partial").mkdir(parents=True)
    try:
        run(["apt-get", "download", *packages], place)
    except Skipped:  # The system's lists of packages are missing or old.
        own_lists = ["-o", f"Dir::State::Lists={place / 'lists'}", "-o", f"Dir::Cache={place}"]
        run(["apt-get", "update", *own_lists], place)
        run(["apt-get", "download", *packages, *own_lists], place)
    for package in sorted(place.glob("*.deb")):
        run(["dpkg", "-x", str(package), "."], place)


def apicurio_registry(place: Path) -> str:
    """Download Apicurio Registry, and return its directory. Raises Skipped."""
    if shutil.which("mvn") is None:
        raise Skipped("Maven is not installed")
    place.mkdir(parents=True)
    archive = f"io.apicurio:apicurio-registry-app:{APICURIO}:tar.gz:all"
    run(
        ["mvn", "-q", "-B", "dependency:copy", f"-Dartifact={archive}", "-DoutputDirectory=."],
        place,
    )
    run(["tar", "xzf", f"apicurio-registry-app-{APICURIO}-all.tar.gz"], place)
    return str(place)


JVM: Final = ("java", "-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")


def run(argv: list[str], directory: Path) -> None:
    """Run a command. Raises Skipped with its last line of output if it fails."""
    try:
        done = subprocess.run(
            argv,
            cwd=directory,
            capture_output=True,
            text=True,
            timeout=PREPARE_TIMEOUT_S,
            check=False,
            env={**os.environ},
        )
    except subprocess.TimeoutExpired:
        raise Skipped(f"`{' '.join(argv[:3])}` took longer than {PREPARE_TIMEOUT_S} s") from None
    if done.returncode:
        said = (done.stderr + done.stdout).strip().splitlines()
        raise Skipped(
            f"`{' '.join(argv[:3])}` failed: {said[-1] if said else f'status {done.returncode}'}"
        )
