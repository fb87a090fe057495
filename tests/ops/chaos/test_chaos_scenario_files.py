"""A scenario file is checked completely before its run, and the manual says how to write one."""

from __future__ import annotations

import itertools
import random
from pathlib import Path

import pytest
from raftlog_cli.commands.docs import read_page

from raftlog.clients.connection.errors import ClientError
from raftlog.ops.chaos.options import make_options
from raftlog.ops.chaos.scenario import ACTIONS, random_rounds
from raftlog.ops.chaos.scenario_files import keys_of, load_all, parse
from raftlog.ops.chaos.scenario_keys import ACTION_KEYS
from tests.manual_pages import blocks

HEAD = 'title = "t"\nwrites_resume_within_s = 5\n'
KILL = 'steps = [{ do = "kill", nodes = "leader" }]\n'
PART = f'[[parts]]\nname = "p"\ntitle = "p"\n{KILL}'


def step(keys: str) -> str:
    return f'steps = [{{ do = "elect" }}, {{ {keys} }}]\n'


def setting(line: str) -> str:
    return f"{KILL}[settings]\n{line}\n"


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "has no steps"),
        ("about = ", "Invalid value"),
        ("steps = 3", "steps is a list of tables, not 3"),
        ('measure = "luck"\n' + KILL, 'measure is one of fault, cure, pace, not "luck"'),
        ('expects = ["loss"]\n' + KILL, "unknown key 'expects' (did you mean 'expect'?)"),
        ('expect = ["fenced"]\n' + KILL, "the expectations are fencing, election"),
        ('tuned = "no"\n' + KILL, "tuned is true or false"),
        ('repeated_within_s = "9"\n' + KILL, "is a number of seconds"),
        ('keeps_leaders = true\nexpect = ["election"]\n' + KILL, "both no-failover and election"),
        ('measure = "pace"\n' + KILL, "needs a step with slow_disk"),
        (step('do = "slow_disk", nodes = 1, delay_ms = 0'), "needs a delay_ms above 0"),
        (KILL + PART, "both steps and parts"),
        (PART + "copies = true", "part 1: copies applies to the whole scenario"),
        (PART + 'expect = ["loss"]', "part 1: only the whole scenario can expect loss"),
        (step('do = "explode"'), "step 2: unknown action 'explode'"),
        (step("nodes = 1"), "step 2: the key do is missing"),
        (step('do = "kill"'), "step 2: kill: the key nodes is missing"),
        (step('do = "heal", nodes = 1'), "unknown key 'nodes'"),
        (step('do = "heal", tuned = false'), "put it before the first [[steps]]"),
        (step('do = "heal", after_s = -1'), "after_s is a number of seconds, not -1"),
        (step('do = "heal", after_s = inf'), "after_s is a number of seconds"),
        (step('do = "kill", nodes = "1"'), 'number without quotes, not "1"'),
        (step('do = "kill", nodes = [1, 2]'), "the roles are leader, controller"),
        (step('do = "kill", nodes = true'), "not true"),
        (step('do = "kill", nodes = "leader:6"'), "leader:0 to leader:5"),
        (step('do = "kill", nodes = 4'), "step 2: there is no node 4 among 3 nodes"),
        (step('do = "kill", nodes = "chosen"'), "needs an earlier step with nodes"),
        (step('do = "kill", nodes = "coordinator"'), "needs copies = true"),
        (step('do = "kill", nodes = "read-follower"'), "needs the key reads_resume_within_s"),
        (step('do = "start", nodes = "leader"'), "is a running node"),
        (step('do = "cut", nodes = 1, direction = "up"'), "direction is one of both, out, in"),
        (step('do = "cut", nodes = 1, to = 1'), "no link to cut"),
        (step('do = "cut", nodes = "all"'), "no node is left"),
        (step('do = "slow"'), "slow needs delay_ms"),
        (step('do = "slow", loss_percent = 101'), "a number from 0 to 100"),
        (step('do = "damage", nodes = 1'), "damage needs an earlier step that does kill"),
        (step('do = "corrupt", nodes = "all"'), "corrupt takes one node"),
        (step('do = "kill_program"'), "needs your program"),
        (step('do = "kill", nodes = "group-coordinator"'), "needs your program"),
        (step('do = "kill", nodes = "leader-of:"'), "leader-of:TOPIC"),
        (KILL + '[program]\ncommand = "python x.py"', "program: command is a list of strings"),
        (KILL + '[program]\ninputs = "x"', "did you mean 'input'"),
        (step('do = "grow"'), "grow needs the key spare_nodes"),
        (setting("min.insync.replica = 1"), "did you mean 'min.insync.replicas'"),
        (setting('"log.segment.bytes" = "much"'), "log.segment.bytes"),
        (setting('listeners = "PLAINTEXT://:1"'), "the run sets listeners itself"),
        (setting("retention.ms = 1000"), "use the node's setting log.retention.ms"),
        (setting("num.io.threads = 2"), "has no effect on a node: remove it"),
        (
            'steps = [{ do = "kill", nodes = 1, expect = "no-failover" }, { do = "start" }]',
            "give that step an after_s",
        ),
        (setting("num.partitions = 1"), "always have 6 partitions"),
        (setting("min.insync.replicas = 4"), "above the 3 replicas"),
        (setting("default.replication.factor = 5"), "above the 3 nodes"),
        ("reads_resume_within_s = 9\n" + setting('broker.rack = "a"'), "sets broker.rack itself"),
    ],
)
def test_a_mistake_is_refused_before_the_run(text: str, says: str, tmp_path: Path) -> None:
    path = tmp_path / "x.toml"
    path.write_text(HEAD + text, encoding="utf-8")
    with pytest.raises(ClientError, match=r"^scenario x\b") as raised:
        make_options(str(path))
    assert says in str(raised.value)


def test_settings_need_no_quotes() -> None:
    text = setting("min.insync.replicas = 1\nunclean.leader.election.enable = true")
    assert parse(HEAD + text, "x.toml").settings == {
        "min.insync.replicas": "1",
        "unclean.leader.election.enable": "true",
    }


def test_a_part_inherits_the_keys_that_it_leaves_out() -> None:
    text = f'{HEAD}measure = "cure"\nkeeps_leaders = true\n{PART}{PART}measure = "fault"'
    first, second = parse(text, "x.toml").parts
    assert (first.measure, second.measure) == ("cure", "fault")
    assert first.expected_of_round == ("no-failover",)


def test_a_run_lasts_as_long_as_its_file_says(tmp_path: Path) -> None:
    path = tmp_path / "x.toml"
    path.write_text(f"{HEAD}minutes = 3\n{KILL}", encoding="utf-8")
    assert make_options(str(path)).seconds == 180
    assert make_options(str(path), seconds=0).seconds == 0


def test_each_key_of_an_action_is_described() -> None:
    assert {key for action in ACTIONS for key in keys_of(action)} == set(ACTION_KEYS)


def test_each_built_in_scenario_expects_something() -> None:
    for scenario in load_all().values():
        holders = (scenario, *scenario.parts, *scenario.all_steps)
        assert any(holder.expect for holder in holders), scenario.name


def test_random_rounds_keep_expectations_and_lose_nothing_on_purpose() -> None:
    endless = random_rounds(list(load_all().values()), random.Random(1), nodes=3)
    rounds = {each.name: each for each in itertools.islice(endless, 500)}
    assert "unclean-election" not in rounds
    assert not any(each.wraps_disks or each.vanishes for each in rounds.values())
    assert "copies" not in rounds  # Without transactions, no node is a coordinator.
    assert ("fencing", "new-leader") in [each.expect for each in rounds["kill-leader"].steps]


def test_the_examples_of_the_manual_are_valid() -> None:
    examples = [text for kind, text in blocks(read_page("chaos-scenarios")) if kind == "toml"]
    assert [len(parse(text, "x.toml").all_steps) for text in examples] == [2, 4, 2]
