"""`raftlog chaos`: test a cluster with real clients and faults, and check the recorded history.

The exit status of `run` and `check` is 0 only if nothing is wrong.
"""

from __future__ import annotations

import logging
import os
import shlex
import sys
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, NoReturn

import typer

from raftlog.base.extras import needed_for
from raftlog.base.text.display import printable
from raftlog.clients.connection.errors import ClientError, InvalidArgument

from ..common_options import CLUSTER_OPTIONS, given_to, ignores
from ..exits import EXIT_FAILED, EXIT_OK
from ..options import ApplyOption
from ..paths import WORDS
from ..terminal.output import print_error, print_json, print_table, print_text
from ..terminal.signals import noting_signals

if TYPE_CHECKING:
    from raftlog.ops.chaos.checking.histories import Anomaly, Verdict
    from raftlog.ops.chaos.options import Options
    from raftlog.ops.chaos.outcome import Outcome
    from raftlog.ops.chaos.program.verdict import ProgramVerdict
    from raftlog.ops.chaos.run import ChaosRun

ANOMALIES_PRINTED_MAX: Final = 20
SECONDS_PER_MINUTE: Final = 60.0
NETWORKS: Final = ("proxies", "namespaces")

app = typer.Typer(
    help="Test a cluster with real clients and faults, and check recorded histories.",
    no_args_is_help=True,
)


@app.command("list")
@ignores(*CLUSTER_OPTIONS)
def list_scenarios(context: typer.Context) -> int:
    """List the built-in scenarios."""
    from raftlog.ops.chaos.scenario_files import load_all
    from raftlog.ops.chaos.scenario_keys import MEASURES

    found = load_all()
    if given_to(context).as_json:
        fields = ("name", "title", "about", "needs_namespaces", "needs_program")
        print_json(
            [
                {
                    **{field: getattr(item, field) for field in fields},
                    "limit_s": item.writes_resume_within_s,
                }
                for item in found.values()
            ]
        )
    else:
        rows = []
        for item in found.values():
            limit = f"{item.writes_resume_within_s:g} s {MEASURES[item.measure].qualifier}"
            rows.append([item.name, item.title, limit.rstrip()])
        print_table(["scenario", "faults", "writes must resume within"], rows)
    return EXIT_OK


@app.command()
@ignores(*CLUSTER_OPTIONS)
def check(
    context: typer.Context,
    history: Annotated[
        Path,
        typer.Argument(metavar="HISTORY", help="A file of JSON lines. See `raftlog chaos format`."),
    ],
) -> int:
    """Check a recorded history of client operations for lost, duplicated or reordered records.

    The exit status is 1 if the history has an anomaly.
    """
    from raftlog.ops.chaos.history_file import check_history

    verdict = check_history(history)
    if given_to(context).as_json:
        print_json(verdict_fields(verdict))
    else:
        print_verdict(verdict)
    return EXIT_OK if verdict.is_clean else EXIT_FAILED


@app.command("format")
@ignores(*CLUSTER_OPTIONS, "as_json")
def describe_format() -> int:
    """Describe the format of a history, and the anomalies that `chaos check` finds."""
    from raftlog.ops.chaos.checking import histories

    assert histories.__doc__ is not None
    print_text(histories.__doc__.strip())
    return EXIT_OK


def _of_program(name: str, metavar: str | None, text: str) -> Any:
    return typer.Option(name, metavar=metavar, help=text, rich_help_panel="Your own program")


def _words_of(command: str | None) -> list[str]:
    try:
        return shlex.split(command or "")
    except ValueError as error:
        raise InvalidArgument(f"--arrived is no command: {error}") from None


def _require_dashes(command: list[str], words: tuple[str, ...]) -> None:
    """Refuse a command without `--`, because it is unclear whose options follow its first word."""
    if words[-len(command) - 1] != "--":
        raise InvalidArgument(
            f"{command[0]!r} is not an option. Give a scenario with --scenario, and your program "
            "last, after two dashes: --input orders --output invoices -- python billing.py"
        )


@app.command(context_settings={"allow_interspersed_args": False})
@ignores(*CLUSTER_OPTIONS)
def run(
    context: typer.Context,
    command: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[-- COMMAND…]",
            help=(
                "Your own program. It gets the cluster's addresses in KAFKA_BOOTSTRAP_SERVERS, "
                "and in place of {bootstrap}."
            ),
            show_default=False,
        ),
    ] = None,
    scenario: Annotated[
        str | None,
        typer.Option(
            "--scenario",
            "-s",
            metavar="NAME",
            help=(
                "The name of a scenario in `raftlog chaos list`, or a .toml file. "
                "Default with your own program: program."
            ),
        ),
    ] = None,
    at_random: Annotated[
        bool, typer.Option("--random", help="Choose a random scenario for each round.")
    ] = False,
    minutes: Annotated[
        float | None,
        typer.Option(
            "--minutes",
            "-m",
            metavar="NUMBER",
            min=0,
            help=(
                "Start new rounds for this time. The last round is completed. "
                "Default: 1, or the scenario's `minutes`."
            ),
        ),
    ] = None,
    seed: Annotated[
        int | None,
        typer.Option(
            "--seed", metavar="N", help="The seed of all random choices. Default: a new one."
        ),
    ] = None,
    nodes: Annotated[
        int, typer.Option("--nodes", "-n", metavar="N", help="Number of nodes: 3 or 5.")
    ] = 3,
    rate: Annotated[
        float | None,
        typer.Option(
            "--rate",
            metavar="NUMBER",
            min=1,
            max=5000,
            help=(
                "Writes per second, by all producers together. "
                "Default: 200, or 30 to your program's input."
            ),
        ),
    ] = None,
    report: Annotated[
        Path | None,
        typer.Option(
            "--report", metavar="FILE.html", help="Write a report with a timeline to this file."
        ),
    ] = None,
    network: Annotated[
        str,
        typer.Option(
            "--network",
            metavar="proxies|namespaces",
            help=(
                "How links are cut and slowed. Namespaces need root, "
                "and include the links of clients."
            ),
        ),
    ] = NETWORKS[0],
    history: Annotated[
        Path | None,
        typer.Option(
            "--history", metavar="FILE", help="Record the operations of the clients in this file."
        ),
    ] = None,
    directory: Annotated[
        Path | None,
        typer.Option(
            "--dir", metavar="PATH", help="Keep the data, logs and output in this new directory."
        ),
    ] = None,
    bootstrap: Annotated[
        str | None,
        typer.Option(
            "--bootstrap-server",
            "-b",
            metavar="HOST:PORT,…",
            help="Use an existing cluster, without faults.",
        ),
    ] = None,
    copies: Annotated[
        bool,
        typer.Option(
            "--copies",
            help=(
                "Also copy the topic in transactions. With --bootstrap-server, "
                "all clients are killed from time to time."
            ),
        ),
    ] = False,
    upgrade_from: Annotated[
        Path | None,
        typer.Option(
            "--upgrade-from",
            metavar="PYTHON",
            help=(
                "Start the nodes with the raftlog of this Python, and upgrade them in the scenario."
            ),
        ),
    ] = None,
    applied: ApplyOption = None,
    input_topic: Annotated[
        str | None, _of_program("--input", "TOPIC", "Write numbered records to this topic.")
    ] = None,
    output_topic: Annotated[
        str | None, _of_program("--output", "TOPIC", "Look for the ids in this topic.")
    ] = None,
    arrived: Annotated[
        str | None,
        _of_program(
            "--arrived", "'COMMAND'", "Instead of --output: it prints the ids that have arrived."
        ),
    ] = None,
    examples: Annotated[
        Path | None,
        _of_program("--examples", "FILE", "Values for the input, as JSON lines or CSV."),
    ] = None,
    id_field: Annotated[
        str | None, _of_program("--id", "FIELD", "The field that has the id. Default: the key.")
    ] = None,
    output_id: Annotated[
        str | None, _of_program("--output-id", "FIELD", "The field that has the id in the output.")
    ] = None,
    printed: Annotated[
        Path | None,
        _of_program("--printed", "FILE", "A producer appends its ids here. Default: its output."),
    ] = None,
    pattern: Annotated[
        str | None,
        _of_program("--pattern", "REGEX", "Its first group finds the id in a producer's line."),
    ] = None,
    exactly_once: Annotated[
        bool, _of_program("--exactly-once", None, "A repeated record fails the run.")
    ] = False,
    in_order: Annotated[
        bool, _of_program("--in-order", None, "A reordered record fails the run.")
    ] = False,
    restarts: Annotated[
        bool, _of_program("--restarts", None, "The program may end, and is started again.")
    ] = False,
    base_port: Annotated[
        int | None,
        _of_program("--base-port", "PORT", "The program's port of node 1. Default: a free one."),
    ] = None,
) -> int:
    """Start a cluster and clients, inject faults, and check the results.

    It checks that each fault happened, that the cluster did what the scenario expects, that no
    record with acks=all is lost, and that writes resume in time. The exit status is 0 only if all
    checks pass. `raftlog docs chaos-scenarios` describes scenario files.

    With --input or --output, it also checks whether your own program loses, repeats or reorders
    records. See `raftlog docs own-service`.
    """
    with needed_for("this command"):
        import confluent_kafka  # noqa: F401

    from raftlog.base.system.namespaces import what_is_missing
    from raftlog.ops.chaos.options import make_options
    from raftlog.ops.chaos.run import ChaosRun

    from ..terminal.chaos_view import JsonView, LiveView, View

    if network not in NETWORKS:
        raise InvalidArgument(f"--network is {' or '.join(NETWORKS)}, not {network}")
    if command:
        _require_dashes(command, context.meta[WORDS])
    as_json = given_to(context).as_json
    program = {
        "command": command,
        "input": input_topic,
        "output": output_topic,
        "arrived": _words_of(arrived),
        "examples": examples,
        "id": id_field,
        "output_id": output_id,
        "printed": printed,
        "pattern": pattern,
        "exactly_once": exactly_once,
        "in_order": in_order,
        "restarts": restarts,
        "base_port": base_port,
    }
    options = make_options(
        scenario,
        at_random=at_random,
        bootstrap=bootstrap,
        in_namespaces=network == "namespaces",
        seed=seed,
        nodes=nodes,
        seconds=None if minutes is None else minutes * SECONDS_PER_MINUTE,
        rate_per_s=rate,
        history=history,
        keep=directory,
        copies=copies,
        upgrade_from=upgrade_from,
        apply=applied,
        program={name: value for name, value in program.items() if value},
    )
    if options.in_namespaces and (missing := what_is_missing()) is not None:
        raise ClientError(missing)
    if directory is not None:
        directory.mkdir(parents=True, exist_ok=True)  # The other outputs may be in it.
    check_writable(report, option="--report")
    check_writable(history, option="--history")

    view: View
    if as_json:
        view = JsonView()
    elif sys.stdout.isatty():
        view = LiveView()
    else:
        view = View()
    # A signal interrupts the run only between its actions. So it can't strike while a process is
    # being started, and a second SIGTERM can't keep the run from stopping its nodes.
    with noting_signals(with_hangup=True) as is_interrupted:

        def tick() -> None:
            if is_interrupted():
                raise KeyboardInterrupt
            view.draw()

        chaos = ChaosRun(options, on_event=view.event, on_tick=tick)
        view.timeline = chaos.timeline
        try:
            with view:
                outcome = chaos.run()
        except ClientError as error:
            _leave_logs(chaos)
            _raise_after_last_lines(error)
        except KeyboardInterrupt:
            _leave_logs(chaos)
            raise

    is_ok = outcome.passed
    if report is not None:
        from raftlog.ops.chaos.report import write

        try:
            write(report, outcome, title=options.title, seed=options.seed)
        except OSError as error:  # The verdict is still printed.
            print_error(f"can't write the report {report}: {error.strerror}")
            report = None
            is_ok = False
    show(outcome, options, report=report, as_json=as_json)
    if is_ok:
        chaos.clean_up()
    else:
        print_directory(chaos.directory)
    return EXIT_OK if is_ok else EXIT_FAILED


def _leave_logs(chaos: ChaosRun) -> None:
    """Name the directory of a run that has ended early, because its logs may tell why."""
    if any(chaos.directory.iterdir()):
        print_directory(chaos.directory)
    else:
        chaos.clean_up()


def _raise_after_last_lines(error: ClientError) -> NoReturn:
    """Print the lines of the user's program apart, because an error is printed as one line."""
    from raftlog.ops.chaos.program.instances import LAST_LINES

    problem, _, lines = str(error).partition(LAST_LINES)
    if not lines:
        raise error
    print_text(f"the last lines of the program:{lines}", file=sys.stderr)
    raise ClientError(problem) from None


def check_writable(path: Path | None, *, option: str) -> None:
    """Raise ClientError if a file can't be written, which would otherwise show after the run."""
    if path is None:
        return
    if path.is_dir():
        raise ClientError(f"{option} {path} is a directory: name a file")
    if not path.parent.is_dir():
        raise ClientError(f"{option} {path}: the directory {path.parent} does not exist")
    if not os.access(path if path.exists() else path.parent, os.W_OK):
        raise ClientError(f"{option} {path}: no permission to write there")


def print_directory(directory: Path) -> None:
    print_error(f"data, logs and history are in {directory}")


@app.command(hidden=True)
@ignores(*CLUSTER_OPTIONS)
def client(spec: Annotated[str, typer.Argument()]) -> int:
    """Run one client of a chaos run, until SIGTERM or the end of its work."""
    from raftlog.ops.chaos.client_process import run_client

    logging.basicConfig(level=logging.ERROR, stream=sys.stderr)
    return run_client(spec)


def show(outcome: Outcome, options: Options, *, report: Path | None, as_json: bool) -> None:
    """Print the result of a run. The verdict is the last line."""
    from raftlog.ops.chaos.summary import ONLY_THE_CLUSTER, describe_failure

    if as_json:
        print_json(outcome_fields(outcome, options))
        return
    if outcome.program is None:
        _show_cluster(outcome)
    else:
        _show_program(outcome.program, outcome.verdict)
    for problem in outcome.problems:
        print_text(f"problem: {problem}")
    if report is not None:
        print_text(f"the report is in {report.absolute()}")
    run = f"{options.title}, seed {options.seed}"
    if not outcome.passed:
        print_text(f"FAILED: {run}: {describe_failure(outcome)}")
    elif outcome.program is not None:
        print_text(f"passed: {run}: {outcome.program.promise}")
    else:  # The title of a user's file may ask about more than the cluster.
        print_text(
            f"passed: {run}: {ONLY_THE_CLUSTER}" if options.is_own_scenario else f"passed: {run}"
        )


def _show_program(program: ProgramVerdict, of_cluster: Verdict) -> None:
    from raftlog.ops.chaos.program.verdict import describe_record

    if not of_cluster.is_clean:
        print_verdict(of_cluster)
    for bad in program.examples:
        for line in describe_record(bad) if bad.kind in program.failing_kinds else ():
            print_text(printable(line))
    for subject, text in program.summary():
        print_text(printable(f"{subject}: {text}"))


def _show_cluster(outcome: Outcome) -> None:
    from raftlog.ops.chaos.summary import LOSS_IS_EXPECTED, describe_round

    print_verdict(outcome.verdict, unsure=outcome.unsure)
    if outcome.expects_loss and outcome.verdict.acks_all.lost:
        print_text(LOSS_IS_EXPECTED)
    if outcome.tuned:
        print_text("tuned: some settings were not the defaults; --report and --json list them")
    else:
        print_text("nodes and clients ran with their default settings")
    if outcome.from_followers is not None:
        print_text(f"{outcome.from_followers:,} records were read from followers")
    if len(outcome.timeline.resumptions) == 1:
        for line in describe_round(outcome.timeline, outcome.timeline.resumptions[0]):
            print_text(line)
    elif outcome.timeline.resumptions:
        print_table(
            ["scenario", "at s", "without writes s", "limit s", "in sync after s"],
            [
                [
                    one.scenario,
                    f"{one.at_s:.0f}",
                    _seconds(one.took_s)
                    + (" of slow writes" if one.is_of_pace and one.took_s else ""),
                    f"{one.limit_s:g}",
                    _seconds(one.in_sync_s),
                ]
                for one in outcome.timeline.resumptions
            ],
        )


def outcome_fields(outcome: Outcome, options: Options) -> dict[str, Any]:
    resumptions = [
        {
            "scenario": one.scenario,
            "at_s": round(one.at_s, 2),
            "took_s": one.took_s,
            "limit_s": one.limit_s,
            "expected": [{"name": name, "met": is_met} for name, is_met in one.expected],
        }
        for one in outcome.timeline.resumptions
    ]
    fields = {
        "event": "verdict",
        "passed": outcome.passed,
        "seed": options.seed,
        "problems": outcome.problems,
        "missed_limits": list(outcome.missed_limits),
        "load": None if outcome.load is None else outcome.load._asdict(),
        "resumptions": resumptions,
        "tuned": list(outcome.tuned),
    }
    if outcome.from_followers is not None:
        fields["records_from_followers"] = outcome.from_followers
    if (program := outcome.program) is not None:
        examples = [each._asdict() for each in program.examples]
        fields["program"] = asdict(program) | {"examples": examples}
    return {**fields, **verdict_fields(outcome.verdict)}


def _seconds(value: float | None) -> str:
    return "never" if value is None else f"{value:.1f}"


def verdict_fields(verdict: Verdict) -> dict[str, Any]:
    return {
        "clean": verdict.is_clean,
        "operations": verdict.operations,
        "sends_acknowledged": verdict.sends_acknowledged,
        "records_read": verdict.records_read,
        "acks_all": asdict(verdict.acks_all),
        "acks_1": asdict(verdict.acks_1),
        "anomalies": [
            {
                "kind": anomaly.kind,
                "message": anomaly.message,
                "proof": [operation.describe() for operation in anomaly.proof],
            }
            for anomaly in verdict.anomalies
        ],
    }


def print_verdict(verdict: Verdict, *, unsure: int | None = None) -> None:
    """Print the kinds of anomalies and the losses, and then the details."""
    from raftlog.ops.chaos.summary import WHY_ACKS_1_LOSES, describe_kinds, describe_losses

    print_text(
        "no anomalies" if verdict.is_clean else f"anomalies: {describe_kinds(verdict.anomalies)}"
    )
    print_text(describe_losses(verdict))
    if verdict.has_tolerated_losses:
        print_text(WHY_ACKS_1_LOSES)
    counts = (
        f"{verdict.operations:,} operations, {verdict.sends_acknowledged:,} writes acknowledged, "
        f"{verdict.records_read:,} records read"
    )
    print_text(counts if unsure is None else f"{counts}, {unsure:,} writes unsure")
    if verdict.is_clean:
        return
    rows = [_anomaly_row(anomaly) for anomaly in verdict.anomalies[:ANOMALIES_PRINTED_MAX]]
    print_table(["anomaly", "description", "operations"], rows)
    if len(verdict.anomalies) > ANOMALIES_PRINTED_MAX:
        print_text(f"and {len(verdict.anomalies) - ANOMALIES_PRINTED_MAX} more; --json prints all")


def _anomaly_row(anomaly: Anomaly) -> list[str]:
    return [
        anomaly.kind,
        anomaly.message,
        "; ".join(operation.describe() for operation in anomaly.proof),
    ]
