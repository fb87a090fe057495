"""Settings for all tests.

They fix the random input, set time limits, give clusters long timeouts, and close clusters at the
end of their file.
"""

from __future__ import annotations

import gc
import inspect
import logging
import os
import re
import signal
import threading
from collections.abc import Generator, Iterator
from functools import lru_cache
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import typer.main
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from raftlog.base.config.kafka_defaults import KAFKA_BEHAVIOUR
from raftlog.clients.registry.embedded import stopping_registries
from raftlog.testing import plugin
from raftlog.testing.cluster import Cluster, running_clusters
from raftlog.testing.nodes import TEST_SETTINGS
from raftlog.testing.simulation.cluster import SIMULATED_SETTINGS
from tests.internal_topics import FEW_PARTITIONS_VARIABLES
from tests.seeds import SEED
from tests.waiting import PATIENCE, PATIENT

pytest_plugins = ["tests.ci_cases", "tests.recording", "tests.scheduling", "tests.time_budget"]

# A shell ignores Ctrl-C for its background processes, and the tests inherit that. Their child
# processes could then not be interrupted, and some tests would wait forever.
signal.signal(signal.SIGINT, signal.default_int_handler)
# nohup does the same for the end of the terminal.
if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda *_: None)  # Unlike SIG_IGN, a handler is not inherited.

# Clients may outlive their test. What they log then would end up in the next one.
for client in ("kafka", "aiokafka"):
    logging.getLogger(client).setLevel(logging.CRITICAL + 1)

# For each command line, typer would evaluate the annotations of every loaded command four times.
typer.main.get_params_from_function = lru_cache(maxsize=512)(typer.main.get_params_from_function)

# For each test with Hypothesis, without and with a TEST_SEED.
EXAMPLES = 50
EXAMPLES_SOAK = 500
# With the default of 700, the garbage collector slows all tests down.
OBJECTS_PER_COLLECTION = 10_000
LIMIT_S = 600 * PATIENCE  # For one test with its fixtures. The longest need a fifth of it.


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if getattr(config.option, "timeout", 0) is None:
        config.option.timeout = LIMIT_S
    # The duration of an example depends on the load of the machine. `print_blob` shows how to
    # repeat a failure.
    common: dict[str, Any] = {
        "deadline": None,
        "suppress_health_check": [HealthCheck.too_slow],
        "print_blob": True,
        "database": None,
    }
    examples = EXAMPLES_SOAK if SEED else EXAMPLES
    settings.register_profile("raftlog", max_examples=examples, derandomize=not SEED, **common)
    settings.load_profile("raftlog")
    if not SEED:
        # Hypothesis also draws from the constants of all imported modules, so its input would
        # depend on the tests that ran before.
        assert callable(providers._get_local_constants)
        providers._get_local_constants = lambda: providers._local_constants


def pytest_report_header() -> str:
    return f"TEST_SEED={SEED}"


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from the modules and the tests.

    Looking at them would stop all nodes in this process for a while.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(OBJECTS_PER_COLLECTION)
        gc.enable()


KIT = Path(__file__).parent / "kit"


@pytest.fixture(scope="module", autouse=True)
def patient_clusters(request: pytest.FixtureRequest) -> Iterator[None]:
    """Give long failure timeouts to each `Cluster`, unless its file has the mark `failover`.

    Files with that mark pass PATIENT to the clusters that they leave alone. The tests of the kit
    use the settings that its users get. With TEST_BUILT_IN_DEFAULTS, each `Cluster` has raftlog's
    own defaults instead of Kafka's.
    """
    needs_failover = KIT in request.path.parents or request.node.get_closest_marker("failover")
    with mock.patch.dict(TEST_SETTINGS, {} if needs_failover else PATIENT):
        if KIT not in request.path.parents:
            del TEST_SETTINGS["offsets.retention.minutes"]  # The tests of jobs let weeks pass.
        if os.environ.get("TEST_BUILT_IN_DEFAULTS"):
            _forget_kafka_behaviour()
        yield


@pytest.fixture
def built_in_defaults() -> Iterator[None]:
    """Give raftlog's own defaults to the clusters that the test starts, also to simulated ones."""
    with mock.patch.dict(TEST_SETTINGS), mock.patch.dict(SIMULATED_SETTINGS):
        _forget_kafka_behaviour()
        for name in (*KAFKA_BEHAVIOUR, "offsets.topic.replication.factor"):
            del SIMULATED_SETTINGS[name]
        yield


def _forget_kafka_behaviour() -> None:
    for name in KAFKA_BEHAVIOUR:
        TEST_SETTINGS.pop(name, None)


@pytest.fixture(scope="module", autouse=True)
def no_lasting_clusters() -> Iterator[None]:
    """Close the clusters that a file leaves behind.

    A patch applies to the whole process. It would also reach the nodes of such a cluster, which
    keep running in their thread.
    """
    yield
    for cluster in running_clusters.copy():
        cluster.close()


@pytest.fixture(scope="module")
def raftlog_shared_cluster(
    raftlog_cluster_options: dict[str, Any], pytestconfig: pytest.Config
) -> Iterator[Cluster]:
    """The fixture of the test kit, for one file only.

    `scripts/wheel` runs the same tests with one cluster for the whole run.
    """
    yield from inspect.unwrap(plugin.raftlog_shared_cluster)(raftlog_cluster_options, pytestconfig)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any]) -> Generator[None, object, object]:
    """Refuse a fixture that shares a cluster between files.

    It would be closed after the first one.
    """
    before = running_clusters.copy()
    value = yield
    if fixturedef.scope in ("session", "package") and any(
        cluster not in before for cluster in running_clusters
    ):
        pytest.fail(
            f'the fixture {fixturedef.argname} starts a cluster, so it needs scope="module" or less'
        )
    return value


@pytest.fixture(scope="module", autouse=True)
def no_lasting_clients(request: pytest.FixtureRequest) -> Iterator[None]:
    """End the registries and the clients that a file leaves behind.

    They keep connecting to the ports of its clusters, and could create topics in the next cluster
    on such a port, also in that of another worker. A producer ends when it is collected.
    """
    with stopping_registries():
        yield
    if "confluent_kafka" in request.path.read_text(encoding="utf-8"):
        gc.collect()
    stop_kafka_python()


def stop_kafka_python() -> None:
    """Stop the threads of kafka-python. Each connection that is refused to them leaks a socket.

    The clients' own `close` is of no use here: it gives up if records are still waiting.
    """
    for thread in threading.enumerate():
        if thread.name.startswith("kafka-io-") and (
            run_forever := getattr(thread, "_target", None)
        ):
            run_forever.__self__.stop(timeout_ms=1000)
        elif hasattr(thread, "force_close"):  # It is the sender of a producer.
            thread.force_close()
            thread.join(timeout=1)


@pytest.fixture(scope="session", autouse=True)
def no_wait_for_other_writers() -> Iterator[None]:
    """Let `add_partitions` return at once. The writers in this process need no time to follow."""
    with mock.patch("raftlog.clients.connection.topic_changes.FOLLOWED_S", 0):
        yield


@pytest.fixture(scope="session", autouse=True)
def own_configuration(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep the commands away from the profiles and other files of the user who runs the tests."""
    with mock.patch.dict("os.environ", XDG_CONFIG_HOME=str(tmp_path_factory.mktemp("config"))):
        yield


@pytest.fixture
def few_partitions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give small internal topics to the nodes that the test starts as processes."""
    for variable, value in FEW_PARTITIONS_VARIABLES.items():
        monkeypatch.setenv(variable, value)


# librdkafka writes to standard error from its own threads. The clients of raftlog's commands have
# another name.
LOG_OF_OTHER_CLIENT = re.compile(r"%\d\|[\d.]+\|\w+\|(?!raftlog)[^\n]*\n")


@pytest.fixture
def capfd(capfd: pytest.CaptureFixture[str]) -> Iterator[pytest.CaptureFixture[str]]:
    """As pytest's, without what the clients of earlier tests log until they are collected."""
    read = capfd.readouterr

    def read_own() -> Any:
        captured = read()
        return captured._replace(err=LOG_OF_OTHER_CLIENT.sub("", captured.err))

    with mock.patch.object(capfd, "readouterr", read_own):
        yield capfd


@pytest.hookimpl(wrapper=True)
def pytest_report_teststatus(
    report: pytest.TestReport,
) -> Generator[None, tuple[str, str, Any], tuple[str, str, Any]]:
    """Name a failed test at once, not only at the end of a long run."""
    category, letter, word = yield
    return category, f"{letter} {report.nodeid}\n" if report.failed else letter, word
