"""Which certificates stop a node, and the command that replaces them."""

from __future__ import annotations

import json
import shlex
import shutil
import time
from pathlib import Path

import pytest
from cryptography import x509
from raftlog_cli.main import run

from raftlog.base.config.loading import load
from raftlog.clients.connection.session import Session
from raftlog.node.server.own_certificate import Flaw, flaws_of
from raftlog.ops.doctor.checks import examine
from raftlog.ops.doctor.facts import Broker, Facts
from raftlog.ops.local.files.node_files import edit_properties, read_properties
from raftlog.ops.local.security.authority import VALID_DAYS, Authority, hosts_in

DAY_S = 24 * 3600


@pytest.fixture
def config(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Path:
    directory = tmp_path / "a node's; place"
    assert (
        run(
            [
                "quorum",
                "init",
                "--secure",
                "--node-id",
                "1",
                "--voters",
                "1@127.0.0.1:7001",
                "--dir",
                str(directory),
            ]
        )
        == 0
    )
    capsys.readouterr()
    return directory / "server.properties"


def flaws(config: Path, *, days: int = 0) -> list[Flaw]:
    return flaws_of(load(config.read_text()), config, now_s=time.time() + days * DAY_S)


@pytest.mark.parametrize(
    ("hosts", "changes", "stops"),
    [
        pytest.param(
            ("*.example.com",),
            {
                "advertised.listeners": "SASL_SSL://West.example.com:1",
                "listeners": "SASL_SSL://0.0.0.0:1,CONTROLLER://:2",
            },
            [],
            id="wildcard",
        ),
        pytest.param(
            ("*.example.com",),
            {"advertised.listeners": "SASL_SSL://a.b.example.com:1"},
            [True],
            id="wildcard-too-shallow",
        ),
        pytest.param(("::1",), {"advertised.listeners": "SASL_SSL://[::1]:1"}, [], id="ipv6"),
        pytest.param((), {"advertised.listeners": "SASL_SSL://:1"}, [], id="no-host"),
        pytest.param(
            (), {"advertised.listeners": "SASL_SSL://10.0.0.1:1"}, [True], id="other-address"
        ),
        pytest.param(
            (),
            {
                "advertised.listeners": "SASL_SSL://west:1",
                "ssl.endpoint.identification.algorithm": "",
            },
            [],
            id="check-disabled",
        ),
        pytest.param(
            (),
            {
                "advertised.listeners": "SASL_SSL://west:1",
                "listener.name.sasl_ssl.ssl.endpoint.identification.algorithm": "",
            },
            [],
            id="check-disabled-for-listener",
        ),
        pytest.param(
            (),
            {"advertised.listeners": "SASL_SSL://127.0.0.1:1,SSL://proxy:2"},
            [False],
            id="other-listener",
        ),
        pytest.param((), {"controller.quorum.voters": "1@west:7001"}, [True], id="voter-address"),
    ],
)
def test_certificates_of_another_authority(
    config: Path, hosts: tuple[str, ...], changes: dict[str, str], stops: list[bool]
) -> None:
    config.with_name("node.pem").write_text(
        Authority.create("the company").issue("node", ("127.0.0.1", *hosts))
    )
    edit_properties(config, changes)
    assert [(flaw.stops_node, flaw.command) for flaw in flaws(config)] == [
        (each, "") for each in stops
    ]


@pytest.mark.parametrize(
    "changes",
    [
        {"advertised.listeners": "SASL_SSL://renamed:1"},
        {"controller.quorum.voters": "1@renamed:7001"},
        {"ssl.keystore.location": "{}/new.pem"},
    ],
    ids=["listener-renamed", "voter-renamed", "other-keystore"],
)
def test_doctor_and_the_node_name_the_command(
    config: Path, changes: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    edit_properties(config, {name: value.format(config.parent) for name, value in changes.items()})
    assert run(["doctor", "--json", str(config.parent)]) == 1
    first = json.loads(capsys.readouterr().out)["findings"][0]
    assert first["check"] == "certificates"
    (flaw,) = flaws(config)
    assert flaw.stops_node
    assert flaw.command == first["cures"][0]["command"]
    before = config.read_text()
    assert run(shlex.split(flaw.command)[1:]) == 0
    assert flaws(config) == []
    assert config.read_text() == before


def test_doctor_names_a_refused_certificate_first() -> None:
    problem = "Hostname mismatch, certificate is not valid for 'west'."
    silence = f"the TLS handshake failed: its certificate is not valid: {problem}"
    broker = Broker(4, "west", 9092, silence=silence, certificate_problem=problem)
    finding, *_ = examine(Facts(brokers={4: broker}))
    assert finding.check == "certificates"
    assert finding.fixes[0].command == "raftlog certificates issue -c FILE"


def test_the_end_of_a_certificate_is_foreseen(config: Path) -> None:
    assert flaws(config, days=VALID_DAYS - 40) == []
    assert [(flaw.is_urgent, flaw.stops_node) for flaw in flaws(config, days=VALID_DAYS - 5)] == [
        (False, False)
    ] * 2
    assert [(flaw.is_urgent, flaw.stops_node) for flaw in flaws(config, days=VALID_DAYS + 5)] == [
        (True, False)
    ] * 2


def test_an_authority_that_expires_is_renewed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("raftlog.ops.local.security.authority.VALID_DAYS", 5)
        assert (
            run(
                [
                    "quorum",
                    "init",
                    "--secure",
                    "--node-id",
                    "1",
                    "--voters",
                    "1@127.0.0.1:7001",
                    "--dir",
                    str(tmp_path),
                ]
            )
            == 0
        )
    config = tmp_path / "server.properties"
    trusted = tmp_path / "security" / "ca.pem"
    foreign = Authority.create("another").certificate
    old = config.with_name("node.pem").read_bytes()
    trusted.write_text(foreign + trusted.read_text())
    assert run(["certificates", "issue", "-c", str(config)]) == 0
    assert f"the authority in {trusted} expires" in capsys.readouterr().err
    for _ in range(2):
        assert run(shlex.split(flaws(config, days=VALID_DAYS)[0].command)[1:]) == 0
        assert flaws(config, days=100) == []
    renewed = trusted.read_text().removeprefix(foreign)
    x509.load_pem_x509_certificate(old).verify_directly_issued_by(
        x509.load_pem_x509_certificate(renewed.encode())
    )
    assert trusted.read_text().startswith(foreign)
    assert (
        read_properties(trusted.with_name("app.properties"))["ssl.truststore.certificates"].split()
        == renewed.split()
    )


def test_what_the_command_keeps_and_refuses(
    config: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    issue = ["certificates", "issue", "-c", str(config)]
    certificate = config.with_name("node.pem")
    assert run([*issue, "--host", "old", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["hosts"] == ["127.0.0.1", "old", "localhost"]
    key = (config.parent / "security" / "ca.key").rename(tmp_path / "safe.key")
    assert run(issue) == 1
    assert "--authority-key" in capsys.readouterr().err
    issue += ["--authority-key", str(key)]
    assert run(issue) == 0
    assert "old" in hosts_in(certificate.read_bytes())
    assert run([*issue, "--drop-old-names"]) == 0
    assert set(hosts_in(certificate.read_bytes())) == {
        "127.0.0.1",
        "localhost",
    }
    foreign = Authority.create("the company")
    certificate.write_text(text := foreign.issue("node"))
    assert run(issue) == 1
    assert "so it stays" in capsys.readouterr().err
    foreign.save(key)
    assert run(issue) == 1
    assert "is not the key of the authority" in capsys.readouterr().err
    assert certificate.read_text() == text


def test_the_files_for_clients_work_elsewhere(config: Path, tmp_path: Path) -> None:
    laptop = (config.parent / "security").rename(tmp_path / "laptop")
    alone = Path(shutil.copy(laptop / "app.properties", tmp_path))
    for path in (alone, laptop / "app.conf"):
        login = Session("", config=path).login
        assert login is not None
        assert login.librdkafka()["ssl.ca.pem"] == (laptop / "ca.pem").read_text()
        assert "PRIVATE KEY" not in path.read_text()


def test_a_script_chooses_the_id_of_a_secure_cluster(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster_id = "MkU3OEVBNTcwNTJENDM2Qg"

    def init(node_id: int, *options: str) -> int:
        voters = "1@127.0.0.1:7001,2@127.0.0.1:7002"
        place = ["--node-id", str(node_id), "--dir", str(tmp_path / str(node_id))]
        common = ["--secure", "--voters", voters, "--cluster-id", cluster_id]
        return run(["quorum", "init", *common, *place, *options])

    assert init(1) == 1
    assert "add --first" in capsys.readouterr().err
    assert init(1, "--first") == 0
    shutil.copytree(tmp_path / "1" / "security", tmp_path / "2" / "security")
    assert init(2, "--first") == 2
    assert "without --first" in capsys.readouterr().err
    assert init(2, "--cluster-id", cluster_id.lower()) == 2
    assert f"give --cluster-id {cluster_id}," in capsys.readouterr().err
    assert init(2) == 0
    for node in ("1", "2"):
        assert cluster_id in (tmp_path / node / "data" / "meta.properties").read_text()


def test_a_forgotten_cluster_id_is_noticed(
    config: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.copytree(config.parent / "security", tmp_path / "second" / "security")
    init = [
        "quorum",
        "init",
        "--secure",
        "--node-id",
        "1",
        "--voters",
        "1@127.0.0.1:7001",
        "--dir",
        str(tmp_path / "second"),
    ]
    assert run(init) == 2
    cluster_id = capsys.readouterr().err.partition("add --cluster-id ")[2][:22]
    assert cluster_id in config.read_text()
    assert run([*init, "--cluster-id", cluster_id]) == 0
