"""Checks the `--exclude` options of a mirror before it copies anything.

A mirror that already runs must restart, even if a similar topic has appeared since. Its reports in
the target have the exclusions with which it has started.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from raftlog.base.ids import TopicName
from raftlog.base.text.resemblance import resembled
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.pipelines.job_state.owners import Pipeline
from raftlog.pipelines.job_state.reports import JobStatus
from raftlog.pipelines.jobs.runtime.exclusions import matching_nothing, refusal_of

from .options import MirrorOptions, matches
from .positions import positions_topic
from .source import asking, cluster_id_of


def check_exclusions(
    source: Brokers, target: Brokers, options: MirrorOptions, say: Callable[[str], object]
) -> None:
    """Name each exclusion that matches no topic.

    Raises InvalidArgument for a new one that is probably misspelt, and ClientError.
    """
    if not options.excluded:
        return
    with asking("source"):
        names = {topic.name for topic in source.retry(source.metadata).topics}
    copied = [name for name in names if options.matches(name) and name not in options.patterns]
    for pattern in matching_nothing(options.excluded, names):
        similar = resembled(pattern, copied)
        if similar and _is_new(pattern, similar, source, target, options):
            raise InvalidArgument(refusal_of(pattern, similar, noun="topic"))
        say(f"--exclude {pattern} matches no topic of the source")


def _is_new(
    pattern: str,
    similar: Collection[TopicName],
    source: Brokers,
    target: Brokers,
    options: MirrorOptions,
) -> bool:
    """False if this mirror has already run with the exclusion."""
    with asking("target"):
        reports = [each for each in Pipeline(target).stored_reports if _is_own(each, options)]
    if reports:
        # An earlier release has not stored its exclusions, so it may have had this one.
        return not any(
            each.run.exclusions is None or pattern in each.run.exclusions for each in reports
        )
    # This user may be unable to store reports. Then only the copies show an earlier run.
    traces = set(map(options.target_name, similar))
    if options.into is not None:
        traces.add(positions_topic(cluster_id_of(source)))
    with asking("target"):
        return not traces <= {topic.name for topic in target.retry(target.metadata).topics}


def _is_own(report: JobStatus, options: MirrorOptions) -> bool:
    return report.kind == "mirror" and any(
        matches(link.source, options.patterns) and link.target == options.target_name(link.source)
        for link in report.links
    )
