"""A partner posts records to `raftlog http`, which runs from a jobs.toml of its own."""

from __future__ import annotations

from typing import Final

from tests.pipelines.jobs.http.senders.servers import is_healthy, post
from tests.pipelines.jobs.http.senders.traffic import TOPIC_CONFIG, Traffic
from tests.waiting import eventually

from .world import ROLE, LiveWorld

JOB: Final = "partner"
TOPIC: Final = "referrals"
JOBS: Final = """
[{job}]
http = ["{topic}"]
port = {port}
key = "part"
secret-file = "{secrets}"
"""


class Partner:
    """Starts the job. `traffic` has the partner's requests and their answers."""

    def __init__(self, world: LiveWorld, *, token: str) -> None:
        self._world = world
        self._secrets = world.directory / "partner.secret"
        self.traffic = Traffic(world.http_port, TOPIC, token=token)
        world.admin.create_topic(TOPIC, partitions=2, configs=TOPIC_CONFIG)
        self._secrets.touch(mode=0o600)
        self._secrets.write_text(token)
        file = world.directory / "partner.toml"
        file.write_text(
            JOBS.format(job=JOB, topic=TOPIC, port=world.http_port, secrets=self._secrets.name)
        )
        *jobs_run, _ = world.programs.commands[ROLE]
        world.programs.commands[JOB] = [*jobs_run, str(file)]
        world.programs.start(JOB)
        eventually(lambda: is_healthy(world.http_port), f"the job {JOB} to start")

    def allow(self, *tokens: str) -> None:
        """Replace the job's tokens, and wait until it knows the last one."""
        self._secrets.write_text("\n".join(tokens))
        target = f"{TOPIC}?token={tokens[-1]}"
        eventually(lambda: post(self._world.http_port, target, b"[]").status == 200, "a new token")

    def check_answers(self) -> None:
        values = [record.value() for record in self._world.topics.records(TOPIC)]
        violations = self.traffic.violations(values)
        assert not violations, f"{len(violations)} answers are wrong, such as {violations[0]}"

    def leave(self) -> None:
        world = self._world
        with world.health.paused():
            world.programs.stop(world.programs.running(JOB))
            world.cluster.run(f"raftlog jobs remove {JOB} --yes")
