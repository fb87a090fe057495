"""The commands of the page "If you know Kafka's tools", in their order."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from command_line import in_step, options_for
from raftlog_cli.commands.docs import read_page

from raftlog.base.system.namespaces import what_is_missing
from raftlog.ops.local.security.protection import AUTHORIZER
from raftlog.testing import Cluster
from tests.in_process import outcome_of
from tests.internal_topics import FEW_PARTITIONS_VARIABLES
from tests.manual_pages import typed_lines
from tests.waiting import PATIENT, WAIT_S

PAGE = read_page("kafka-tools")
OPEN_TO_ALL = {"authorizer.class.name": AUTHORIZER, "super.users": "User:ANONYMOUS"}
RECORD = "7:tea\n"


def test_the_commands_of_the_tables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("orders.txt").write_text(RECORD)
    deletions = PAGE.partition("## Deleting")[2]
    printed = {}
    with Cluster(1, PATIENT | OPEN_TO_ALL) as cluster:

        def type_in(words: list[str]) -> tuple[int, str, str]:
            with in_step(cluster):
                return outcome_of(*options_for(cluster), *words, stdin=RECORD)

        for line in re.findall(r"\| `raftlog (.*)` \|$", PAGE, re.MULTILINE):
            command, _, file = line.partition(" > ")
            words = shlex.split(command)
            if "--follow" in words:  # It would wait for Ctrl-C.
                words += ["--from-beginning", "--count", "1"]
            if f"`raftlog {line}`" in deletions:
                status, _, errors = type_in(words)
                assert (status, "--yes" in errors) == (2, True), line
                words.append("--yes")
            status, printed[line], errors = type_in(words)
            # The doctor also judges the machine of the test.
            assert status == 0 or (words == ["doctor"] and printed[line]), (line, errors)
            if file:
                Path(file).write_text(printed[line])

        assert "orders" not in type_in(["topics", "list"])[1]
    assert sorted(printed["consume orders"].split()) == ["7:tea", "7:tea", "tea"]
    assert printed["consume orders --group billing"].count("tea") == 3
    assert "7 tea\n" in printed[r"consume orders --format '%k %v\n'"]


# Like a container, the client has its own network, with a route through the host.
HOST_AND_CONTAINER = """
set -e
trap 'raftlog down; kill $container' EXIT
unshare --net sleep 600 >/dev/null 2>&1 & container=$!
while [ "$(readlink /proc/$container/ns/net)" = "$(readlink /proc/$$/ns/net)" ]; do sleep 0.1; done
inside() {{ nsenter --net=/proc/$container/ns/net "$@"; }}
ip link set lo up
ip link add lan type veth peer name router && ip link set lan up && ip link set router up
ip link add host type veth peer name eth0 netns $container
ip address add 172.17.0.1/16 dev host && ip link set host up
inside ip address add 172.17.0.2/16 dev eth0 && inside ip link set eth0 up
inside ip route add default via 172.17.0.1

for address in 192.168.7.7 192.168.1.20; do
    ip address flush dev lan && ip address add $address/24 dev lan
    ip route replace default dev lan
    {up} --nodes 1 --no-console
    echo tea | inside raftlog produce at-$address -b $address:9092 --timeout {timeout_s}
    [ $address = 192.168.1.20 ] || raftlog down
done
inside {client} --timeout {timeout_s}
"""


@pytest.mark.long
def test_a_container_reaches_its_host_also_at_a_new_address(tmp_path: Path) -> None:
    if missing := what_is_missing():
        pytest.skip(missing)
    up, client = typed_lines(PAGE)
    script = HOST_AND_CONTAINER.format(up=up, client=client, timeout_s=WAIT_S)
    path = os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))
    done = subprocess.run(
        ["unshare", "--net", "bash", "-c", script],
        cwd=tmp_path,
        env={"PATH": path, "HOME": str(tmp_path), **FEW_PARTITIONS_VARIABLES},
        capture_output=True,
        text=True,
        timeout=5 * WAIT_S,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "192.168.1.20:9092" in done.stdout
    assert re.findall(r"^at-(\S+)", done.stdout, re.MULTILINE) == ["192.168.1.20", "192.168.7.7"]
