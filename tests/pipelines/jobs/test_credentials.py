"""A job follows its client properties without a command."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing, nullcontext
from pathlib import Path

import pytest
from raftlog_cli.commands.jobs.tasks import checked_file, task_of
from raftlog_cli.common_options import Given

from raftlog import Admin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument, Transient
from raftlog.clients.connection.files import replace_file
from raftlog.clients.connection.profiles import Profile, Profiles, write_profiles
from raftlog.clients.connection.session import Session
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.jobs.runtime.credentials import following_credentials
from raftlog.pipelines.jobs.runtime.failures import crash_of, failure_of
from raftlog.pipelines.jobs.runtime.job_file import Job
from raftlog.pipelines.jobs.runtime.redaction import Redaction
from raftlog.pipelines.jobs.runtime.standby import Election
from raftlog.pipelines.jobs.runtime.work import OnReport, OtherSource, Task, WorkReport
from raftlog.pipelines.jobs.runtime.writer import TransactionalWriter
from raftlog.testing import Cluster
from tests.waiting import WAIT_S, eventually

NOWHERE = "127.0.0.1:1"
SINK = {"sink": ["orders"], "delta": ["lake"]}
SECURE = {
    "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
    "inter.broker.listener.name": "PLAINTEXT",
    "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-512",
    "sasl.mechanism.inter.broker.protocol": "PLAIN",
    "listener.name.plaintext.plain.sasl.jaas.config": (
        "org.apache.kafka.common.security.plain.PlainLoginModule required "
        'username="ann" password="pw" user_ann="pw";'
    ),
}


def write(
    path: Path, password: str, mechanism: str = "SCRAM-SHA-512", servers: str = NOWHERE
) -> Path:
    replace_file(
        path,
        f"bootstrap.servers={servers}\nsecurity.protocol=SASL_PLAINTEXT\n"
        f"sasl.mechanism={mechanism}\nsasl.username=ann\nsasl.password={password}\n",
    )
    return path


def password_of(session: Session) -> str:
    return session.login.librdkafka()["sasl.password"]


def test_all_clients_of_a_job_outlast_a_rotation(tmp_path: Path) -> None:
    file = write(tmp_path / "job", "old")
    root = write(tmp_path / "root", "pw", "PLAIN")
    with (
        Cluster(1, SECURE) as cluster,
        Admin(cluster.bootstrap_servers, client_config=root, timeout_s=WAIT_S) as admin,
        Brokers(Session(cluster.bootstrap_servers, config=file, timeout_s=WAIT_S)) as brokers,
        closing(Election(brokers, "lake", print)) as election,
    ):
        admin.set_password("ann", password="old", mechanism="SCRAM-SHA-512")
        admin.create_topic("rows", partitions=1)
        eventually(lambda: election.poll(0.1) or election.is_active)
        writer = TransactionalWriter(brokers.session, "rows", ["rows"])

        admin.set_password("ann", password="new", mechanism="SCRAM-SHA-512")
        (node_id,) = cluster.running
        cluster.stop(node_id)
        cluster.restart(node_id)
        file.unlink()
        with pytest.raises(ClientError, match="no such file") as refused:
            brokers.retry(brokers.metadata)
        assert failure_of(refused.value).code is Cause.CLIENT_FILE

        write(file, "new")
        assert brokers.node_ids() == [node_id]
        member = election._consumer
        election.poll(0)
        assert "rows" in member.list_topics(timeout=WAIT_S).topics
        with writer.transaction() as produce:
            produce("rows", b"1")

        write(file, "pw", "PLAIN")  # Like a new certificate, this needs a new consumer.
        eventually(lambda: election.poll(0.1) or election._has_partition)
        assert election._consumer is not member


def test_the_last_login_stays_until_there_is_a_better_one(tmp_path: Path) -> None:
    file = write(tmp_path / "job", "first-secret")
    session = Session(NOWHERE, config=file)
    login = session.login
    assert session.login is login
    for text in ("", "security.protocol=SAS", "bootstrap.servers=127.0.0.1:2"):
        file.write_text(text)
        assert session.login is login
    redact = Redaction(Job("lake", "sink", SINK))
    write(file, "second-secret")
    assert password_of(session) == "second-secret"
    assert redact("first-secret, second-secret") == "***, ***"


def test_a_profile_may_name_another_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def choose(password: str, servers: str = NOWHERE) -> None:
        write_profiles(Profiles({"a": Profile(servers, str(write(tmp_path / password, password)))}))

    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    choose("old")
    session = task_of(Job("lake", "sink", SINK | {"profile": ["a"]}), Given()).session
    choose("new")
    assert password_of(session) == "new"
    choose("foreign", "127.0.0.1:2")
    assert password_of(session) == "new"


def test_only_failing_work_starts_again_after_a_change(tmp_path: Path) -> None:
    file = write(tmp_path / "source", "old")
    failing = WorkReport(failure=Problem(Cause.LOGIN_REFUSED))

    def work(is_stopped: Callable[[], bool], report: OnReport) -> None:
        report(failing)
        write(file, "new")
        report(WorkReport())
        assert not is_stopped()
        report(failing)
        assert is_stopped()

    source = OtherSource(Session(NOWHERE, config=file), bool)
    task = Task(Session(NOWHERE), lambda: nullcontext(work), list, source=source)
    with following_credentials(task).open() as attempt, pytest.raises(Transient):
        attempt(lambda: False, lambda _report: None)


def test_a_missing_file_at_the_start_is_no_crash(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument) as refused:
        task_of(Job("lake", "sink", SINK), Given(NOWHERE, config=tmp_path / "gone"))
    assert crash_of(str(refused.value)).code is Cause.CLIENT_FILE


def test_a_mistake_in_a_file_of_jobs_has_its_cause(tmp_path: Path) -> None:
    file = tmp_path / "jobs.toml"
    file.write_text('[lake]\nsink = "a"\ndelta = "lake"\n[typo]\nsink = "a"\ndleta = "lake"\n')
    mistakes = checked_file(file, Given(NOWHERE, config=tmp_path / "gone")).mistakes
    codes = {each.name: each.code for each in mistakes}
    assert codes == {"lake": Cause.CLIENT_FILE, "typo": Cause.CANNOT_START}
