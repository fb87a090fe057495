"""The part "live-figures": a filter and a windowed query keep running, and a sink follows."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from clusters.local_cluster import Node

from raftlog import ClientError
from raftlog.base.system.processes import terminate
from tests.waiting import WAIT_S, eventually

from ..health import Cause
from ..live.clicks import DAY_MS, MINUTE_MS, TOPIC
from ..live.partner import JOB as PARTNER
from ..live.partner import TOPIC as REFERRALS
from ..live.partner import Partner
from ..live.world import JOB_NAMES, LAKE, PAGES, PARTITIONS, ROLE, SLOW, Figure, LiveWorld
from ..maintenance import UNLOADED, causes_of_stop

type LiveEvent = Callable[[LiveWorld], None]

BAD_VALUES: Final = (b'{"id": -1, "page": "/page/0", "ms": "slow"}', b"<html>Bad Gateway</html>")
PAGES_STOPPED: Final = Cause("jobs", f"job {PAGES} has stopped")
SPRING_TOKEN: Final = "the-token-of-the-spring"
AUTUMN_TOKEN: Final = "the-token-of-the-autumn"
NEW_PAGES_QUERY: Final = (
    "select page, max(ms) slowest, count(distinct device) devices from clicks group by page"
)


def first_figures(world: LiveWorld) -> None:
    """The jobs start before the first click, and the sink before its topic."""
    # A new job creates its topic before its first report. Until then, doctor skips it.
    with world.health.paused():
        world.start_jobs()
        world.clicks.send(1000)
        world.wait_for_results()
        eventually(lambda: _are_all_running(world), "the first report of each job")


def late_clicks(world: LiveWorld) -> None:
    """Phones come back online, and send what they have kept."""
    clicks = world.clicks
    clicks.send(1000)
    for _ in range(2):
        world.wait_for_results()
        times_ms = range(world.intact_from_ms, clicks.now_ms)
        clicks.send_at(*world.random.sample(times_ms, 100))
        clicks.send(50)


def wrong_clocks(world: LiveWorld) -> None:
    """One device is most of an hour ahead of the brokers, and another one a year behind."""
    clicks = world.clicks
    clicks.send(100)
    clicks.send_at(int(time.time() * 1000) + 50 * MINUTE_MS, clicks.now_ms - 365 * DAY_MS)
    world.wait_for_results()
    clicks.send(300)


def quiet_night(world: LiveWorld) -> None:
    """The last window is complete although no click follows, and idle jobs stay healthy."""
    world.clicks.send(30)
    world.wait_for_results()
    evening_ms = time.time() * 1000

    def have_all_reported() -> bool:
        return all(job.reported_ms > evening_ms for job in world.admin.list_jobs())

    eventually(have_all_reported, "the next report of each job")
    assert _are_all_running(world), f"idle jobs are not healthy: {world.admin.list_jobs()}"
    world.clicks.now_ms += DAY_MS // 3
    world.clicks.send(30)


def restart_with_a_backlog(world: LiveWorld) -> None:
    """Both machines are off for an hour, which ends in the middle of a window."""
    world.stop_jobs()
    world.clicks.send(7000)
    with world.clicks.flowing():
        world.start_jobs()


def jobs_are_deployed(world: LiveWorld) -> None:
    """Each machine is restarted in turn, and the other one takes over."""
    with world.clicks.flowing():
        for _ in range(2):
            active, standby = world.programs.running()
            world.programs.stop([active])
            world.wait_for_log(standby, "active")
            world.start_standby()


def standby_takes_over(world: LiveWorld) -> None:
    with world.clicks.flowing():
        _kill_active_runner(world)


def nodes_restart_in_turn(world: LiveWorld) -> None:
    with world.clicks.flowing():
        for node in world.cluster.nodes.values():
            _restart(world, node)


def clicks_get_more_partitions(world: LiveWorld) -> None:
    """The open window gets clicks from old and new partitions."""
    world.clicks.send(100)
    world.cluster.run(f"raftlog topics add-partitions {TOPIC} --to {2 * PARTITIONS}")
    world.clicks.restart()
    world.clicks.send(500)
    assert any(click.partition >= PARTITIONS for click in world.clicks.sent)


def clicks_get_a_field(world: LiveWorld) -> None:
    world.clicks.send(100)
    world.clicks.new_fields["country"] = ["de", "fr", "it"]
    world.clicks.send(300)


def bad_clicks(world: LiveWorld) -> None:
    """Both queries set them aside and continue."""
    world.health.set_causes(_differs(SLOW), _differs(PAGES), _differs(LAKE))
    for value in BAD_VALUES:
        world.clicks.send_bad(value)
        world.clicks.send(100)
    world.wait_for_results()
    for job, figure in ((SLOW, world.slow), (PAGES, world.pages)):
        values = _give_up_set_aside(world, job, figure, explaining="lacks 2 records")
        assert sorted(values) == sorted(BAD_VALUES), f"{job} has set aside {values}"


def retention_cuts_windows(world: LiveWorld) -> None:
    """Old totals stay. A click that comes too late for its window must not replace its total."""
    clicks = world.clicks
    world.cluster.run(f"raftlog topics alter {TOPIC} -c segment.bytes=10000")
    (old,) = clicks.send_at(clicks.now_ms)
    # The emptiest of six partitions must fill the old click's segment, and then retention.bytes.
    clicks.send(4000)
    world.wait_for_results()
    world.cluster.run(f"raftlog topics alter {TOPIC} -c retention.bytes=10000 --yes")
    eventually(lambda: old in clicks.deleted(), "retention")
    world.cluster.run(f"raftlog topics alter {TOPIC} -u retention.bytes -u segment.bytes --yes")
    clicks.now_ms += MINUTE_MS
    world.intact_from_ms = clicks.now_ms

    # After a restart, no window is in memory.
    world.cluster.run(f"raftlog jobs restart {PAGES}")
    world.health.set_causes(_differs(PAGES), _differs(LAKE))
    world.pages.lacks += clicks.send_at(old.time_ms)
    clicks.send(100)
    _give_up_set_aside(world, PAGES, world.pages, explaining="retention has deleted")


def query_changes(world: LiveWorld) -> None:
    """The job refuses to mix two queries in one target, so the operator chooses another."""
    world.clicks.new_fields["device"] = ["phone", "tablet", "laptop"]
    world.clicks.send(300)
    world.wait_for_results()
    world.health.set_causes(PAGES_STOPPED, _differs(LAKE))
    world.pages.query = NEW_PAGES_QUERY
    world.reload_jobs()
    world.expect_finding(PAGES_STOPPED, explaining="Choose another target")

    # The sink may look for the new topic before the query has created it.
    retrying = Cause("jobs", f"job {LAKE} is retrying")
    world.health.set_causes(PAGES_STOPPED, retrying, _differs(PAGES), _differs(LAKE))
    old_target = world.pages.target
    world.pages = Figure(NEW_PAGES_QUERY, "pages-and-devices", lacks=world.clicks.deleted())
    with world.clicks.flowing():
        world.reload_jobs()
    world.wait_for_results()
    # Until then, the doctor watches for clicks that are deleted before the old target has them.
    world.cluster.run(f"raftlog groups delete sql-{old_target} --yes")
    # The new query has read the bad clicks of an earlier event, too.
    if any(record.value() in BAD_VALUES for record in world.topics.records(TOPIC)):
        _give_up_set_aside(world, PAGES, world.pages, explaining="lacks")


def query_changes_in_place(world: LiveWorld) -> None:
    """The figures get one more column. Cut windows keep their rows, also in the sink's table."""
    clicks = world.clicks
    clicks.send(300)
    world.wait_for_results()
    world.health.set_causes(PAGES_STOPPED, _differs(PAGES), _differs(LAKE))
    world.change_pages_query()
    with clicks.flowing():
        world.reload_jobs()
        advice = f"raftlog jobs resume {PAGES} --accept-change"
        world.expect_finding(PAGES_STOPPED, explaining=advice)
        world.cluster.run(f"{advice} --yes")
        _kill_active_runner(world)
    world.wait_for_results()
    # The bad clicks of an earlier event are set aside again, if their windows are whole.
    if world.topics.records(f"{world.pages.target}_errors"):
        _give_up_set_aside(world, PAGES, world.pages, explaining="lacks")


def partner_sends_over_http(world: LiveWorld) -> None:
    """Its records keep arriving through maintenance. Then its token is withdrawn by mistake."""
    partner = Partner(world, token=SPRING_TOKEN)
    traffic = partner.traffic
    with traffic.flowing():
        traffic.wait_for(200)
        partner.allow(SPRING_TOKEN, AUTUMN_TOKEN)
        traffic.token = AUTUMN_TOKEN
        world.cluster.run(f"raftlog topics add-partitions {REFERRALS} --to 4")
        _restart(world, world.random.choice(list(world.cluster.nodes.values())))
        partner.allow(AUTUMN_TOKEN)
        world.cluster.run(f"raftlog jobs restart {PARTNER}")
        traffic.wait_for(200)
    partner.check_answers()

    refusing = Cause("jobs", f"job {PARTNER}")
    world.health.set_causes(refusing)
    with traffic.flowing():
        partner.allow(SPRING_TOKEN)
        traffic.wait_for(401)
        world.expect_finding(refusing)
        partner.allow(AUTUMN_TOKEN)
        eventually(lambda: not world.health.diagnose(), "doctor to be quiet")
    partner.leave()


def _kill_active_runner(world: LiveWorld) -> None:
    def have_all_reported() -> bool:
        return all(job.state != "dead" for job in world.admin.list_jobs())

    active, standby = world.programs.running()
    with world.health.paused():  # Its jobs are dead until the standby reports.
        world.programs.kill([active])
        world.wait_for_log(standby, "active")
        eventually(have_all_reported, "the reports of the standby")
    world.start_standby()


def _are_all_running(world: LiveWorld) -> bool:
    return [job.state for job in world.admin.list_jobs()] == ["running"] * len(JOB_NAMES)


def _differs(job: str) -> Cause:
    return Cause("jobs", f"^job {job}(: | has .* open bad record)")


def _give_up_set_aside(
    world: LiveWorld, job: str, figure: Figure, *, explaining: str
) -> list[bytes]:
    """Do what the doctor says about records that a result lacks. Return their values."""
    topic = f"{figure.target}_errors"
    world.expect_finding(_differs(job), explaining=explaining)
    world.cluster.run(f"raftlog jobs dismiss-bad-records {job} --yes")
    values = [record.value() for record in world.topics.records(topic)]
    # The next event starts without these records.
    with world.health.paused():  # A diagnosis that loses a topic halfway may skip a check.
        world.cluster.run(f"raftlog topics delete {topic} --yes")
    return values


def _restart(world: LiveWorld, node: Node) -> None:
    """Wait as `raftlog docs upgrade-a-cluster` says. The doctor may blame the node, but no job."""
    cluster = world.cluster
    world.health.set_causes(*causes_of_stop(node, logged_by=ROLE))
    # A diagnosis that loses its broker halfway skips checks, and rightly says so.
    with world.health.paused():
        terminate(node.process)
        node.process.wait(WAIT_S)
    cluster.start(node.node_id)

    def is_back() -> bool:
        if any(topic.under_replicated for topic in world.admin.list_topics(internal=True)):
            return False
        return cluster.figure(node.node_id, UNLOADED) == 0

    eventually(is_back, f"node {node.node_id} to be in sync", ignoring=(ClientError, OSError))
    with world.health.paused():  # A diagnosis that began while the node was down does not ask it.
        world.admin.elect_leaders()
    eventually(lambda: not world.health.diagnose(), "doctor to be quiet")


OPENING: Final = first_figures
EVENTS: Final = (
    late_clicks,
    wrong_clocks,
    quiet_night,
    restart_with_a_backlog,
    jobs_are_deployed,
    standby_takes_over,
    nodes_restart_in_turn,
    clicks_get_more_partitions,
    clicks_get_a_field,
    bad_clicks,
    retention_cuts_windows,
    query_changes,
    query_changes_in_place,
    partner_sends_over_http,
)
