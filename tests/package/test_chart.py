"""What the Helm chart renders without a Kubernetes, as for GitOps.

`scripts/kubernetes` checks the rest: all that depends on what a cluster already has.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from raftlog.base.config.variables import settings_in
from raftlog.base.text.jaas import user_in
from raftlog.base.text.properties import read_properties
from raftlog.base.version import VERSION
from tests.deployment_files import DEPLOY, EARLIER_MANIFEST

pytestmark = pytest.mark.skipif(
    shutil.which("helm") is None, reason="helm is not installed, so the chart is not rendered"
)
CHART: Final = DEPLOY / "chart"
REQUIRED: Final = "image.repository=example.com/raftlog,security.existingSecret=own"
NODE_PORT: Final = "external.type=NodePort,external.host=k8s.example.com"
LOAD_BALANCER: Final = "external.type=LoadBalancer,external.domain=example.com"
Objects = dict[str, Any]  # By KIND/NAME.


def helm(*arguments: object, values: str = "") -> subprocess.CompletedProcess[str]:
    command = ["helm", *map(str, arguments), "--set", REQUIRED, "--set", values]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def objects_in(text: str) -> Objects:
    found = filter(None, yaml.safe_load_all(text))
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in found}


def render(values: str = "", *options: str) -> Objects:
    done = helm("template", "raftlog", CHART, "--namespace", "shop", *options, values=values)
    assert done.returncode == 0, done.stderr
    return objects_in(done.stdout)


def node_of(objects: Objects) -> Any:
    (container,) = objects["StatefulSet/raftlog"]["spec"]["template"]["spec"]["containers"]
    return container


def variables_of(objects: Objects) -> dict[str, str]:
    """Return the variables of the pod raftlog-1. One from a Secret has its name as its value."""
    variables = {"POD": "raftlog-1", "NAMESPACE": "shop"}
    for entry in node_of(objects)["env"]:
        text = entry.get("value", entry["name"])
        expanded = re.sub(r"(?<!\$)\$\((\w+)\)", lambda found: variables[found[1]], text)
        variables.setdefault(entry["name"], expanded.replace("$$", "$"))
    return variables


def test_the_chart_passes_the_linter() -> None:
    done = helm("lint", "--strict", CHART, values=NODE_PORT)
    assert done.returncode == 0, done.stdout


def test_the_default_image_is_that_of_this_version() -> None:
    assert node_of(render())["image"] == f"example.com/raftlog:{VERSION}"


def test_nodes_know_all_variables_and_each_listener_needs_a_login() -> None:
    settings = settings_in(variables_of(render(NODE_PORT)))
    protocols = dict(
        pair.split(":") for pair in settings["listener.security.protocol.map"].split(",")
    )
    assert protocols == dict.fromkeys(("SASL_SSL", "CONTROLLER", "EXTERNAL", "METRICS"), "SASL_SSL")
    assert "allow.insecure.listeners" not in settings
    assert "user_node" not in settings["listener.name.external.plain.sasl.jaas.config"]


@pytest.mark.parametrize("options", [(), ("--is-upgrade",)])
def test_a_render_allows_no_new_cluster_and_has_no_secret(options: tuple[str, ...]) -> None:
    kinds = {each["kind"] for each in render(NODE_PORT, *options).values()}
    assert kinds == {"Service", "StatefulSet", "Deployment", "PodDisruptionBudget"}


def test_a_fixed_time_allows_a_new_cluster() -> None:
    objects = render("newClusterAt=2027-01-31T12:00:00Z")
    assert objects.pop("ConfigMap/raftlog-new-cluster")["data"] == {"at": "2027-01-31T12:00:00Z"}
    assert objects == render()


def test_scaling_restarts_no_pod() -> None:
    three, five = (render(f"{NODE_PORT},replicas={count}") for count in (3, 5))
    assert five["StatefulSet/raftlog"]["spec"] == three["StatefulSet/raftlog"]["spec"] | {
        "replicas": 5
    }
    assert five["Service/raftlog-4-external"]["spec"]["ports"][0]["nodePort"] == 30094


def test_a_pod_asks_about_its_own_node_before_it_stops(tmp_path: Path) -> None:
    (tmp_path / "raftlog").write_text('#!/bin/sh\necho "$@"\n')
    (tmp_path / "raftlog").chmod(0o755)
    hook = node_of(render())["lifecycle"]["preStop"]["exec"]["command"]
    variables = {"PATH": f"{tmp_path}:/usr/bin:/bin", "POD": "my-shop-12"}
    asked = subprocess.run(hook, env=variables, capture_output=True, text=True, check=True)
    assert asked.stdout == "cluster can-stop 12 --wait\n"


def test_a_node_does_not_start_while_dns_may_have_its_old_address() -> None:
    pod = render("dnsCacheSeconds=60")["StatefulSet/raftlog"]["spec"]["template"]["spec"]
    assert "sleep 65 " in pod["initContainers"][-1]["command"][-1]


@pytest.mark.parametrize(
    ("values", "address"),
    [(NODE_PORT, "k8s.example.com:30091"), (LOAD_BALANCER, "raftlog-1.example.com:9094")],
)
def test_a_broker_advertises_its_own_external_address(values: str, address: str) -> None:
    objects = render(values)
    *shell, script = node_of(objects)["command"]
    script = script.replace("raftlog start", "printenv RAFTLOG_ADVERTISED_LISTENERS")
    variables = variables_of(objects) | {"PATH": os.defpath}
    advertised = subprocess.check_output([*shell, script], env=variables, text=True)
    assert advertised == (
        f"SASL_SSL://raftlog-1.raftlog-headless.shop.svc:9092,EXTERNAL://{address}\n"
    )


def test_settings_reach_the_node_as_they_were_written() -> None:
    given = {
        "log.retention.bytes": 50_000_000_000,
        "auto.create.topics.enable": False,
        "broker.rack": "$(POD)",
        "log.flush.interval.messages": None,
    }
    settings = settings_in(variables_of(render("", "--set-json", f"settings={json.dumps(given)}")))
    assert [settings.get(name) for name in given] == ["50000000000", "false", "$(POD)", None]


def test_the_exporter_may_run_where_the_nodes_do() -> None:
    objects = render("nodeSelector.pool=data,tolerations[0].key=data")
    for name in ("StatefulSet/raftlog", "Deployment/raftlog-exporter"):
        pod = objects[name]["spec"]["template"]["spec"]
        assert (pod["nodeSelector"], pod["tolerations"]) == ({"pool": "data"}, [{"key": "data"}])


def test_the_exporter_asks_for_a_password_and_is_no_administrator(tmp_path: Path) -> None:
    pod = render()["Deployment/raftlog-exporter"]["spec"]["template"]["spec"]
    (exporter,) = pod["containers"]
    config, password = exporter["env"]
    assert password["name"] == "RAFTLOG_METRICS_PASSWORD"
    assert password["valueFrom"]["secretKeyRef"]["key"] == "prometheus-password"

    scripts = [container["command"][-1] for container in pod["initContainers"]]
    script = "\n".join(['raftlog() { echo "$*"; }', *scripts])
    variables = {entry["name"]: entry["name"] for entry in pod["initContainers"][0]["env"]}
    commands = subprocess.check_output(
        ["sh", "-ec", script.replace("/etc/raftlog", str(tmp_path))],
        env=variables | {"PATH": os.defpath},
        text=True,
    )
    assert commands.splitlines() == [
        "users set raftlog-exporter --yes",
        "acls allow raftlog-exporter describe describe-configs --cluster --topic * --group *",
        "acls allow raftlog-exporter read --topic _jobs.* --topic _gaps.*",
    ]
    assert user_in(read_properties(tmp_path / Path(config["value"]).name)) == "raftlog-exporter"
    assert not any("ADMIN_PASSWORD" in path.read_text() for path in tmp_path.iterdir())


@pytest.mark.parametrize("password", ["abc\n", 'a"b', "a\\b", "a+b/c="])
def test_a_password_that_would_break_the_login_is_named(password: str, tmp_path: Path) -> None:
    container, _ = render()["StatefulSet/raftlog"]["spec"]["template"]["spec"]["initContainers"]
    *shell, script = container["command"]
    variables = {entry["name"]: "right" for entry in container["env"]}
    variables |= {"PROMETHEUS_PASSWORD": password, "PATH": os.defpath}
    command = [*shell, script.replace("/etc/raftlog", str(tmp_path))]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    is_refused = password != "a+b/c="
    assert done.returncode == is_refused
    assert done.stdout.startswith("prometheus-password of the Secret") == is_refused


def test_it_keeps_what_a_cluster_of_the_earlier_manifest_can_not_change() -> None:
    def fixed_parts(objects: Objects) -> list[object]:
        spec = objects["StatefulSet/raftlog"]["spec"]
        fields = ("serviceName", "selector", "podManagementPolicy", "volumeClaimTemplates")
        settings = settings_in(variables_of(objects))
        addresses = ("controller.quorum.voters", "listeners", "advertised.listeners")
        return [*map(spec.get, fields), *map(settings.get, addresses)]

    earlier = objects_in(EARLIER_MANIFEST.read_text())
    objects = render("security.enabled=false")
    assert fixed_parts(objects) == fixed_parts(earlier)
    assert set(earlier) <= set(objects)


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ("security.existingSecret=", "each render would draw new passwords"),
        ("image.repository=", "set image.repository"),
        ("image.tag=latest", "a restart would change the version"),
        ("controllers=5", "each of the 5 controllers needs a pod"),
        ("decommissioned={2}", "broker 2 is in decommissioned, but would run"),
        ("external.type=NodePort", "needs external.host"),
        ("external.type=LoadBalancer", "needs external.domain"),
        ("settings.listeners=PLAINTEXT://:1", "the chart itself sets listeners"),
        ("newClusterAt=now", "newClusterAt"),
        ("replica=5", "replica"),
    ],
)
def test_harmful_values_are_refused(values: str, reason: str) -> None:
    done = helm("template", "raftlog", CHART, values=values)
    assert done.returncode != 0
    assert reason in done.stderr
