"""CSV as spreadsheets, databases and people write it."""

import io

import pytest

from raftlog.base.text.table_layout import Options, TableProblem
from raftlog.base.text.tables import Table


def read(text: str, **options) -> tuple[list[dict[str, str]], list[str]]:
    """Return the rows and the notes."""
    notes: list[str] = []
    return list(Table(io.BytesIO(text.encode()), Options(**options), note=notes.append)), notes


TEA = [{"id": "1", "name": "tea"}]


@pytest.mark.parametrize(
    "text",
    [
        "id,name\n1,tea\n",
        "id;name\n1;tea",
        "id\tname\n1\ttea\n",
        "id|name\n1|tea\n",
        '"id";"name"\r\n"1";"tea"\r\n',
        "id, name\n1, tea\n",
        "sep=;\r\nid;name\r\n1;tea\r\n",
        '"sep=;"\nid;name\n1;tea\n',
        "sep=\t\nid\tname\n1\ttea\n",
        "\n\nid,name\n\n,\n1,tea\n , \n\n",
        "id,name,\n1,tea,\n",
        "id,name,,\n1,tea,,\n",
        "id,name\n1,tea,,\n",
        "id,name\r\r\n1,tea\r\r\n",
    ],
)
def test_the_layout_is_recognised(text):
    assert read(text) == (TEA, [])


@pytest.mark.parametrize(
    "title", ["Orders\n", "Orders,\n", "Orders\n\n", "Orders\nJanuary 2024\n\n", '"Orders\n2024"\n']
)
def test_a_title_above_the_names_is_left_out(title):
    rows, (note,) = read(title + "id,name\n1,tea\n")
    assert rows == TEA
    assert note == (
        f"line {title.count(chr(10)) + 1} names the columns: id, name; "
        "the text above it is left out"
    )


@pytest.mark.parametrize(
    ("text", "rows"),
    [
        ("", []),
        ("id,name\n", []),
        ("name\ntea\n\ncup\n", [{"name": "tea"}, {"name": ""}, {"name": "cup"}]),
        (",id\n0,7\n", [{"": "0", "id": "7"}]),
        (
            "city,\nBerlin,Germany\nParis,France\n",
            [{"city": "Berlin", "": "Germany"}, {"city": "Paris", "": "France"}],
        ),
        ("id,tag;label\n1,tea\n", [{"id": "1", "tag;label": "tea"}]),
        ('id;price\n1;"1,5"\n2;2,5\n', [{"id": "1", "price": "1,5"}, {"id": "2", "price": "2,5"}]),
        ('id,"na\nme"\n1,"green\r\n""tea"""\n', [{"id": "1", "na\nme": 'green\r\n"tea"'}]),
        (
            'id,name\r1,"green\ntea"\r2,cup\r',
            [{"id": "1", "name": "green\ntea"}, {"id": "2", "name": "cup"}],
        ),
        (f"id,name\n1,{'a' * 200_000}\n", [{"id": "1", "name": "a" * 200_000}]),
    ],
)
def test_rows(text, rows):
    assert read(text) == (rows, [])


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (
            "Date;Amount, EUR\n1;1,50\n",
            "line 1: commas or semicolons may separate the columns; choose with --delimiter",
        ),
        (
            "text\nHello, world\nfoo\n",
            (
                "line 1 has one text, 'text', and line 2 has 2 fields: "
                "give the line that names the columns with --header-line"
            ),
        ),
        (
            "id,name,id\n1,tea,2\n",
            "line 1: two columns are called 'id'; rename them, or add --header-line 1 --columns",
        ),
        (
            "id,name\n1,tea\n2\n",
            (
                "line 3: it has 1 field, separated by commas, for 2 columns (id, name); "
                "if the last ones are empty, add --short-rows"
            ),
        ),
        ('id,name\n1,"a\nb",3\n', "lines 2 to 3: it has 3 fields"),
        ("id,name,,\n1,tea,a,b\n", "line 2: 'a' and 'b' are in columns without a name"),
        (
            'id,name\n1,tea\n2,"cup\n3,pot\n',
            "lines 3 to 4: a quotation mark opens a field here, and none closes it",
        ),
        ('id,name\n1,"5" nail"\n', "line 2: text follows the closing quotation mark"),
        ("id\n1\r2\n", "line 2: a single carriage return is in a field without quotation marks"),
        ('{"id": 1, "b": 2}\n', "line 1 is JSON"),
        ("<table>\n", "line 1 is HTML or XML"),
        ("i\0d,name\n", "line 1 has a zero byte"),
    ],
)
def test_what_is_not_certain_is_refused_with_the_fix(text, reason):
    with pytest.raises(TableProblem) as caught:
        read(text)
    assert str(caught.value).startswith(reason)


def test_the_first_row_may_be_a_record():
    assert read("1,tea\n2,cup\n")[1] == [
        "line 1 names the columns: 1, tea; if it is a record, name them with --columns"
    ]


def test_options_decide():
    text = "id;name\n1;tea\n2\n"
    assert read(text, separator=",")[0][0] == {"id;name": "1;tea"}
    assert read(text, names=["a", "b"], may_be_short=True)[0] == [
        {"a": "id", "b": "name"},
        {"a": "1", "b": "tea"},
        {"a": "2", "b": ""},
    ]
    assert read(text, names=["a", "b"], names_line=2, may_be_short=True)[0] == [{"a": "2", "b": ""}]
    assert read(text, names_line=2, may_be_short=True) == ([{"1": "2", "tea": ""}], [])
    with pytest.raises(
        TableProblem, match="--header-line 9: this line is empty, or does not exist"
    ):
        read(text, names_line=9)


def test_rows_are_returned_as_they_come():
    def lines():
        yield from (b"id,name\n", b"1,tea\n")
        pytest.fail("it waits for another line")

    assert next(iter(Table(lines(), Options(), note=print))) == TEA[0]


def test_empty_lines_at_the_end_of_one_column_are_left_out_with_a_note():
    rows, notes = read("name\n\ntea\n\n\n")
    assert rows == [{"name": ""}, {"name": "tea"}]
    assert "from line 4 to the end" in notes[0]


def test_a_note_suggests_no_option_that_the_user_lacks() -> None:
    notes: list[str] = []
    Table(io.BytesIO(b"1,tea\n2,milk\n"), Options(), note=notes.append, can_name_columns=False)
    assert notes == ["line 1 names the columns: 1, tea"]
