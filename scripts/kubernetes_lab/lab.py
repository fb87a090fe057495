"""Builds the images, starts Kubernetes, and runs kubectl and Helm in it."""

from __future__ import annotations

import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

HERE: Final = Path(__file__).parent
ROOT: Final = HERE.parents[1]
CHART: Final = ROOT / "scripts" / "deploy" / "chart"
PROGRAMS: Final = Path(sys.prefix, "kubernetes")
IMAGES: Final = PROGRAMS / "images"
REPOSITORY: Final = "localhost/raftlog"
NODE_ADDRESS: Final = "10.88.0.1"
RELEASE: Final = "0.9.0"
RELEASE_COMMIT: Final = "279599ce"
COMMAND_S_MAX: Final = 900


class Failure(Exception):
    """A command or a check has failed."""


def what_is_missing() -> str | None:
    """Return why Kubernetes can't run on this machine, or None."""
    if platform.system() != "Linux" or platform.machine() != "x86_64" or os.geteuid():
        return "it needs root on Linux for x86-64"
    needed = ("apt-get", "micromamba", "nft", "ip", "openssl", "unshare")
    missing = [name for name in needed if shutil.which(name) is None]
    return f"it needs {', '.join(missing)}" if missing else None


def run(*command: object, stdin: str = "") -> str:
    """Return the output of a command. Raises Failure."""
    words = list(map(str, command))
    done = subprocess.run(
        words, cwd=ROOT, input=stdin, capture_output=True, text=True, timeout=COMMAND_S_MAX
    )
    if done.returncode:
        raise Failure(f"{' '.join(words)}\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
    return done.stdout


def build_images(tag: str | None) -> str:
    """Build the images of the last release and of HEAD, if they are missing. Return HEAD's tag.

    With `tag`, that image stands for HEAD's. Raises Failure.
    """
    run(HERE / "programs", PROGRAMS)
    # The image of that release had no compiled modules.
    _build_image(RELEASE_COMMIT, RELEASE, "--build-arg", "COMPILE=no")
    if tag is None:
        tag = run("git", "rev-parse", "--short=10", "HEAD").strip()
        _build_image("HEAD", tag)
    elif not (IMAGES / f"{tag}.tar").exists():
        raise Failure(f"{IMAGES} has no image {tag}")
    return tag


def _build_image(commit: str, tag: str, *options: str) -> None:
    if (IMAGES / f"{tag}.tar").exists():
        return
    print(f"building the image {tag}; this takes some minutes", flush=True)
    with tempfile.TemporaryDirectory() as source:
        run("bash", "-o", "pipefail", "-c", 'git archive "$0" | tar -x -C "$1"', commit, source)
        run(HERE / "build-image", PROGRAMS, source, tag, *options)


class Lab:
    """The Kubernetes in a directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.inside = (str(HERE / "cluster"), str(directory), "run")

    def up(self, tag: str) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        images = [IMAGES / f"{name}.tar" for name in ("pause", RELEASE, tag)]
        run(HERE / "cluster", self.directory, "up", PROGRAMS, *images)

    def down(self) -> None:
        run(HERE / "cluster", self.directory, "down")


class Namespace:
    """A namespace of the lab, for one raftlog cluster with the name `raftlog`."""

    def __init__(self, lab: Lab, name: str) -> None:
        self.lab = lab
        self.name = name
        self.kubectl_command = (*lab.inside, "kubectl", "--namespace", name)
        self.kubectl("create", "namespace", name)
        self.kubectl("wait", "--for=create", "serviceaccount/default")

    def kubectl(self, *arguments: object, stdin: str = "") -> str:
        return run(*self.kubectl_command, *arguments, stdin=stdin)

    def get(self, *what: str) -> Any:
        return json.loads(self.kubectl("get", *what, "--output", "json"))

    def helm(self, *arguments: object) -> str:
        return run(*self.lab.inside, "helm", "--namespace", self.name, *arguments)

    def raftlog(self, *arguments: object, pod: int = 0) -> str:
        return self.kubectl("exec", f"raftlog-{pod}", "--", "raftlog", *arguments)

    def pod_ids(self) -> set[str]:
        """Return the UIDs of the nodes' pods. A pod that was replaced has another one."""
        return {pod["metadata"]["uid"] for pod in self.get("pods", "-l", "app=raftlog")["items"]}

    def wait_until_rolled_out(self) -> None:
        self.kubectl("rollout", "status", "statefulset/raftlog", "--timeout=600s")
        # That command ignores the last pod's `minReadySeconds`, which the earlier manifest has.
        count = self.get("statefulset/raftlog")["spec"]["replicas"]
        available = f"--for=jsonpath={{.status.availableReplicas}}={count}"
        self.kubectl("wait", available, "statefulset/raftlog", "--timeout=300s")

    def wait_until_ready(self, pod: int) -> None:
        for condition in ("create", "condition=Ready"):
            self.kubectl("wait", f"--for={condition}", f"pod/raftlog-{pod}", "--timeout=300s")
