"""The file of `raftlog apply`: its mistakes, its encodings, and its examples in the manual."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftlog import InvalidArgument
from raftlog.base.text.toml_keys import lines_of_keys
from raftlog.ops.apply.file_parser import parse_file, read_file
from raftlog.ops.apply.file_writer import file_text
from tests.manual_pages import ROOT, blocks

PAGES = ("operating/apply.md", "operating/rotate-a-password.md", "reference/apply-reference.md")


def example_of(page: str) -> str:
    text = (ROOT / "raftlog/docs" / page).read_text(encoding="utf-8")
    return next(block for language, block in blocks(text) if language == "toml")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[topic.a]", "line 1: unknown key 'topic' (did you mean 'topics'?)"),
        ("topics = 3", "line 1: topics must be a table"),
        ("[[topics]]\nname = 'a'", "line 1: topics must be a table"),
        ("[topics.a]\n\npartitons = 3", "line 3: unknown key 'partitons' (did you mean 'partit"),
        ("[topics.a]\nreplicas = 3", "did you mean 'replication-factor'?"),
        ("[topics.a]\nretention_ms = 3", "did you mean 'retention.ms'?"),
        ("[topics.a]\nconfig.retention.ms = 3", "leave out 'config'"),
        ("[topics.a]\npartitions = true", "line 2: partitions must be a number"),
        ("[topics.a]\npartitions = 9999999999", "line 2: partitions must be a number"),
        ("[topics.a]\nretention.bytes = '1MB'", "line 2: retention.bytes: '1MB' may be"),
        ("[topics.a]\nretention.ms = 2027-01-01", "line 2: retention.ms:"),
        ("[topics.a]\nretention.ms = 1\n'retention.ms' = 2", "line 3: retention.ms is given twice"),
        ("[topics.a]\nmirror.source = 'x'", "leave it out"),
        ('[topics.user.delete]\nretention.ms = "1d"', '[topics."user.delete"]'),
        ("[topics.ref.planes]", '[topics."ref.planes"]'),
        ("[topics.ref.planes]\npartitions = 1", '[topics."ref.planes"]'),
        ("[ips]\n10.0.0.9 = { connection_creation_rate = 2 }", '[ips."10.0.0.9"]'),
        ("[topics.'a b']", "Topic name is invalid"),
        ("[topics.a_b]\n[topics.'a.b']", "line 2: topic a.b collides with a_b"),
        ("[topics.__consumer_offsets]", "internal state"),
        ("[topics.__cluster_metadata]", "internal state"),
        ("[topics.'_jobs.x']", "internal state"),
        ("[users.first.last]", '[users."first.last"]'),
        ("[users.'User:a']", "write the name alone: 'a'"),
        ("[users.'']", "line 1: the name of the user is empty"),
        ("[users.a]\nmechanism = 'PLAIN'", "line 2: mechanism 'PLAIN' is not one of"),
        ("[users.a]\nallow.raed = { topic = 'a' }", "(did you mean 'read'?)"),
        ("[users.a]\nallow.read = 'a'", "line 2: write a rule like this"),
        ("[users.a]\nallow.read = { topic = 3 }", "line 2: "),
        ("[users.a]\nallow.read = [\n{ topic = 'a' },\n{ topic = 'a*b' }]", "line 4: no topic can"),
        ("[users.a]\n[[users.a.deny.all]]\ntopic = 'a'\n[[users.a.deny.all]]", "line 4: name a"),
        ("[users.a]\nallow.write = { group = 'g' }", "no request needs write on group g"),
        ("[users.a]\nallow.read = { topic = 'a', host = 'db' }", "no connection can match"),
        ("[users.a]\nquotas.producer_rate = 1", "did you mean 'producer_byte_rate'?"),
        ("[users.a]\nquotas.request_percentage = 'x'", "is not a number"),
        ("[ips.'10.0.0.1']\nproducer_byte_rate = 1", "line 2: unknown key"),
        ("# nothing", "c.toml is empty"),
        ("[topics]\na = {", "is not valid TOML"),
    ],
)
def test_a_mistake_is_named_with_its_line(text: str, expected: str) -> None:
    with pytest.raises(InvalidArgument) as raised:
        parse_file(text, "c.toml")
    assert expected in str(raised.value)
    assert len(str(raised.value).splitlines()) == 1


@pytest.mark.parametrize(
    "name",
    [
        "message.timestamp.difference.max.ms",
        "message.format.version",
        "message.downconversion.enable",
        "confluent.value.schema.validation",
    ],
)
def test_a_config_of_other_clusters_is_left_to_them(name: str) -> None:
    assert parse_file(f"[topics.a]\n{name} = 1", "").definition.topics["a"].configs == {name: "1"}


def test_all_mistakes_are_named_but_no_password() -> None:
    with pytest.raises(InvalidArgument) as raised:
        parse_file("[users.a]\npassword = 'hunter2'\n[topics.b]\npartitions = 0", "c.toml")
    assert [line[:14] for line in str(raised.value).splitlines()] == [
        "c.toml, line 2",
        "c.toml, line 4",
    ]
    assert "hunter2" not in str(raised.value)


def test_strings_and_comments_do_not_mislead_the_lines() -> None:
    text = 'a = """\n[x]\n\\""" = ""\n"""" # [y]\n'
    text += "b = '''\nc = 1'''\n\"d.\\u0065\" . f = [1.5, # ]\n2]"
    assert lines_of_keys(text) == {
        ("a",): 1,
        ("b",): 5,
        ("d.e",): 7,
        ("d.e", "f"): 7,
        ("d.e", "f", 0): 7,
        ("d.e", "f", 1): 8,
    }


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_a_file_from_windows_means_the_same(encoding: str, line_end: str, tmp_path: Path) -> None:
    text = example_of(PAGES[0]) + '[users."zoë"]'
    path = tmp_path / "cluster.toml"
    path.write_bytes(text.replace("\n", line_end).encode(encoding))
    assert read_file(path) == parse_file(text, str(path))


@pytest.mark.parametrize("page", PAGES)
def test_the_examples_of_the_manual_are_valid_and_can_be_exported(page: str) -> None:
    definition = parse_file(example_of(page), page).definition
    assert definition.rights
    assert parse_file(file_text(definition), "export").definition == definition
