"""The shortcuts, the kept values and the chunks of typed cells change no result."""

import random

import pytest

from raftlog.base.text import times
from raftlog.base.text.table_layout import Options
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.schemas import typed_cells, usual_cells
from raftlog.clients.records.schemas.declared_types import parse_declaration
from raftlog.clients.records.text.input_formats import records_of_csv
from raftlog.clients.records.text.rejects import RefusedLines, csv_line
from tests.seeds import seeds

ODD = ["", "NA", "\\N", "nan", " 7", "+7", "-0", "1e3", "1.234", "1,234", "9,50", "9.50", "٣", "x"]


def digits(chance, *lengths):
    return "".join(chance.choices("00123456789999", k=chance.choice(lengths)))


def long_cell(chance):
    return chance.choice(["", "-"]) + digits(chance, 1, 2, 17, 18, 19)


def double_cell(chance, mark):
    fraction = chance.choice(["", mark + digits(chance, 1, 2, 3, 17), f"{mark}0", mark + "9" * 20])
    return chance.choice(["", "-"]) + digits(chance, 1, 3, 15, 16) + fraction


def time_cell(chance):
    day = chance.choice(["1000-01-01", "1969-12-31", "2026-03-29", "2026-02-29", "2999-12-31"])
    clock = chance.choice(["00:00:00", "02:30:00", "23:59:59", "24:00:00", "12:00:60"])
    fraction = chance.choice(["", f".{digits(chance, 1, 3, 6, 7)}"])
    zone = chance.choice(["", "Z", "+00:00", "-05:30", "+23:59", "+24:00", "+01:75"])
    return f"{day}{chance.choice('T ')}{clock}{fraction}{zone}"


def lines_of_table(chance):
    mark = chance.choice(".,")
    separator = chance.choice(",;")
    makers = (long_cell, lambda chance: double_cell(chance, mark), time_cell)
    pools = [[make(chance) for _ in range(4)] + chance.sample(ODD, 2) for make in makers]
    rows = [[*map(chance.choice, pools), "NA"] for _ in range(12)]
    return [csv_line(row, separator) for row in [["n", "x", "t", "s"], *rows]]


class Refusals(RefusedLines):
    keeps_lines = True

    def __init__(self, events):
        self._events = events

    def add(self, line, problem):
        self._events.append((line, problem))


def outcome(lines, *, mark, key_column, refuses, is_singly=False):
    """Return the records, refusals and the error in their order, and the warnings."""
    events = []
    warnings = []
    rejects = Refusals(events) if refuses else None
    rows = records_of_csv(
        lines,
        key_column=key_column,
        headers=[],
        partition=-1,
        options=Options(decimal_mark=mark),
        rejects=rejects,
        is_checked=True,
    )
    if is_singly:
        rows = (row for row in rows)
    cells = typed_cells.TypedCells(
        parse_declaration(["x=double,n=long,t=timestamp,s=string"]), None
    )
    try:
        for record in cells.records(rows, rejects and rejects.add, warnings.append):
            events.append((record.key, record.value, record.row.line))  # noqa: PERF401
    except ClientError as error:
        events.append(str(error))
    return events, warnings


def valid_lines(lines, mark):
    """Leave out the rows that are refused, so that the others come in a chunk."""
    events, _ = outcome(lines, mark=mark, key_column=None, refuses=True)
    refused = {event[0] for event in events if len(event) == 2}
    return [line for line in lines if line not in refused]


def use_only_rules(patch):
    patch.setattr(typed_cells, "SHORTCUTS", {})
    patch.setattr(typed_cells, "KEPT_CHARS_MAX", -1)
    patch.setattr(times, "usual_moment", lambda _: None)


@pytest.mark.parametrize("seed", seeds(20, short=2, long=4))
def test_a_table_has_the_outcome_that_the_rules_give(seed):
    chance = random.Random(seed)
    for _ in range(60):
        lines = lines_of_table(chance)
        mark = chance.choice([None, None, "comma", "point"])
        refuses = chance.random() < 0.5
        if not refuses:
            lines = valid_lines(lines, mark) + lines[-1:]
        options = {"mark": mark, "key_column": chance.choice([None, "n", "x"]), "refuses": refuses}

        found = outcome(lines, **options)

        with pytest.MonkeyPatch.context() as patch:
            use_only_rules(patch)
            assert found == outcome(lines, **options, is_singly=True)


@pytest.mark.parametrize("seed", seeds(20, short=1, long=2))
def test_a_shortcut_gives_the_value_of_the_rule(seed, monkeypatch):
    use_only_rules(monkeypatch)
    chance = random.Random(seed)
    makers = (long_cell, lambda chance: double_cell(chance, "."), time_cell)
    for (kind, shortcut), make in zip(usual_cells.SHORTCUTS.items(), makers, strict=True):
        texts = [*ODD, *(make(chance) for _ in range(1000))]
        values = {text: value for text in texts if (value := shortcut(text, None)) is not None}
        assert len(values) > 100
        rule = typed_cells.converter_for(kind)
        for text, value in values.items():
            assert repr(value) == repr(rule(text)), text


def test_a_usual_time_is_parsed_as_any_other(monkeypatch):
    chance = random.Random(1)
    moments = {text: times.usual_moment(text) for text in (time_cell(chance) for _ in range(1000))}
    use_only_rules(monkeypatch)
    for text, moment in moments.items():
        assert moment is None or repr(moment) == repr(times.parse_moment(text))
