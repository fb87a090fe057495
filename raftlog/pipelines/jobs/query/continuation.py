"""PURE: decides whether a start may continue into the rows that its target has already."""

from __future__ import annotations

from raftlog.base.text.shell import shell_command
from raftlog.pipelines.jobs.runtime.consent import Incident, event_of
from raftlog.pipelines.jobs.runtime.work import PossibleLoss
from raftlog.pipelines.tables.scan import Topic

from .grid import Grid
from .options import UTC, Options, group_of
from .position import Layout, Position


class QueryChanged(PossibleLoss):
    """The query may replace the one that has committed `stored`, if the user accepts that."""

    def __init__(self, problem: str, stored: Position) -> None:
        super().__init__(problem)
        self.stored = stored


def position_to_continue(
    options: Options,
    stored: Position | None,
    fingerprint: str,
    last_step: int | None,
    source: Topic,
) -> Position | None:
    """Return the position, or None to begin at the start of the source. Raises PossibleLoss.

    `last_step` has written the target's newest row. It is None if the target is empty.
    The position of a changed query has no types, because it may use other fields.
    """
    target = options.target
    assert target is not None
    is_same = stored is not None and stored.facts.fingerprint == fingerprint
    if stored is not None and (options.accepts_change or not is_same):
        stored = stored.with_facts(
            has_meanings=bool(options.latest_rows),
            has_digits=True,
            has_numbers=bool(options.latest or options.latest_rows),
        )
    if last_step is None:
        # If the query has written rows, they were deleted with the topic.
        return stored if stored is not None and is_same and not stored.facts.step else None
    advice = new_target_advice(target)
    if stored is not None and not is_same:
        if problem := _obstacle_to_change(options, stored.facts.layout, source.name):
            raise PossibleLoss(
                f"{target} has the rows of another query{problem}. Otherwise: {advice}"
            )
        _require_change(options, stored, fingerprint, advice)
        # If all records are computed again, those that were set aside get another chance.
        is_redone = options.window_ms and not any(each.start for each in source.offsets.values())
        return _with_source(stored, source).with_facts(
            fingerprint=fingerprint,
            types="",
            redo_ms=0 if options.window_ms else None,
            run=f"{fingerprint[:8]}-{last_step}" if is_redone else stored.facts.run,
        )
    if stored is None:
        if not last_step:  # The name may be a slip, so do not advise to delete the topic.
            advice = "Choose another target"
        again = "" if options.window_ms else ", and skips the rows that it has"
        restart = options.restart_advice("restart the query")
        stop = PossibleLoss(
            f"{target} has had records, but the group {group_of(target)} has no offsets of this "
            "query: they have expired or were reset, the source was deleted and created again, "
            f"or another program has written those records. {advice}. If this query has "
            f"written them, {options.command_for('accept-loss')} reads the source again from its "
            f"start{again}. If a mirror is bringing the source back, {restart} after the "
            "promotion instead"
        )
        event = event_of(str(source.id), target, last_step, fingerprint)
        deleted_count = sum(each.start for each in source.offsets.values())
        options.require(Incident(event, deleted_count, may_grow=True), stop)
    return stored


def _require_change(options: Options, stored: Position, fingerprint: str, advice: str) -> None:
    facts = stored.facts
    assert facts.layout is not None
    problem = (
        f"{options.target} has the rows of another query, or of other options such as --key, "
        f"--types or --time-zone (it has {facts.layout.time_zone or UTC}). "
        f"{options.command_for('accept-change')} changes it in place, and keeps its history. "
        f"Otherwise: {advice}"
    )
    # Each run has another writer, so the same change is a new one after it was undone.
    event = event_of(facts.fingerprint, facts.writer, fingerprint)
    options.require(Incident(event, question="change"), QueryChanged(problem, stored))


def _with_source(stored: Position, source: Topic) -> Position:
    """The source of a view is its first table, which may be another one after a change."""
    old = stored.facts.layout
    if old is None or old.source == source.name:
        return stored
    others = {old.source: stored.offsets, **stored.others}
    offsets = others.pop(source.name, {n: each.start for n, each in source.offsets.items()})
    return Position(stored.facts, offsets, others=others)


def change_text(options: Options, position: Position, source: str) -> str:
    if options.window_ms:
        return f"the query has changed; computing the windows again that {source} still has whole"
    if layout_of(options, source).is_view:
        return "the query has changed; computing all its rows again"
    places = (f"{source}-{n} at offset {offset}" for n, offset in sorted(position.offsets.items()))
    return f"the query has changed; earlier rows stay, and the change begins in {', '.join(places)}"


def layout_of(options: Options, source: str) -> Layout:
    is_view = source.lower() in map(str.lower, (*options.latest, *options.latest_rows))
    return Layout(source, is_view, options.window_ms, options.time_zone)


def _obstacle_to_change(options: Options, old: Layout | None, source: str) -> str | None:
    """Return why the query must not replace the stored one, as the end of a sentence."""
    if old is None:
        return (
            ", whose --window an earlier release did not store. To change it in place, start it "
            f"once as it was, and then the new one with {options.command_for('accept-change')}"
        )
    new = layout_of(options, source)
    zone = old.time_zone or UTC
    if old.is_view != new.is_view or (old.source != new.source and not new.is_view):
        kind = "table" if old.is_view else "stream"
        return f", which reads {old.source} as a {kind}. That can't be changed in place"
    if _grid_of(old) != _grid_of(new):
        windows = (
            f"--window {old.window_ms}ms --time-zone {zone}" if old.window_ms else "no --window"
        )
        return f", which has {windows}. That can't be changed in place"
    return None


def _grid_of(layout: Layout) -> Grid | None:
    return Grid.of(layout.window_ms, layout.time_zone) if layout.window_ms else None


def new_target_advice(target: str) -> str:
    delete = shell_command("raftlog", "topics", "delete", target)
    return f"Choose another target, or give up its rows with `{delete}`"
