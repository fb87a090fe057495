"""Plans the changes that a file asks for, and makes them. All functions raise ClientError.

    plan = make_plan(brokers, read_file("cluster.toml"))   # changes nothing
    ...                                                    # show `plan.result`, and get consent
    result = carry_out(brokers, plan)

No run keeps a state, apart from logins.py. So after an interruption, the next plan has the rest.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from raftlog.base.codes import ApiKey
from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.display import counted
from raftlog.clients.admin import acls
from raftlog.clients.admin.config_losses import archived_losses, record_losses
from raftlog.clients.admin.configs import ConfigAdmin
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.configs import TOPIC, Resource
from raftlog.clients.admin.quotas import QuotaAdmin
from raftlog.clients.admin.topics import TopicAdmin
from raftlog.clients.admin.users import UserAdmin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import (
    ClientError,
    Itemized,
    NotAuthorized,
    NotFound,
    Refused,
    Unreachable,
)
from raftlog.clients.connection.profiles import profiles_file
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.wire import check
from raftlog.pipelines.job_state.partitions import PartitionAdmin, partition_risks

from .cluster_state import read_state
from .definition import ClusterFile, Item, login_of
from .diff import Diff, compare
from .logins import LoginFolder
from .steps import (
    AddPartitions,
    AddRight,
    AlterConfigs,
    AlterQuotas,
    CreateTopic,
    CreateUser,
    FileChange,
    RemoveRight,
    Step,
    changes_of,
    item_of,
)

LOGINS_FOLDER: Final = "logins"
START_TIMEOUT_S: Final = 60.0
VISIBLE_POLL_S: Final = 0.05


@dataclass(frozen=True, kw_only=True)
class Applied:
    """What `apply` has changed, or would change.

    `refusals` are the differences that it can't remove, and `risks` are the reasons why it needs
    consent. `notes` say what was skipped or looks misspelt. `logins` has the client file of each
    user that was created.
    """

    changes: tuple[FileChange, ...]
    refusals: tuple[str, ...]
    risks: tuple[str, ...]
    notes: tuple[str, ...]
    logins: Mapping[str, Path] = field(default_factory=dict)

    @property
    def differs(self) -> bool:
        """True if the cluster was not as the file says."""
        return bool(self.changes or self.refusals)

    def login_lines(self) -> list[str]:
        return [
            f"{user} logs in with {path}, or from Python and kcat with the .conf file beside it"
            for user, path in self.logins.items()
        ]


@dataclass(frozen=True)
class Plan:
    file: ClusterFile
    steps: Sequence[Step]
    logins: LoginFolder
    result: Applied

    def check_possible(self) -> None:
        if self.result.refusals:
            raise Itemized("\n".join([*self.result.refusals, "nothing was changed"]))


def apply_file(
    brokers: Brokers, file: ClusterFile, *, logins: Path | None, consent: str | None
) -> Applied:
    """Plan and change without a question. `consent` says how to accept risks; None accepts them."""
    plan = make_plan(brokers, file, logins=logins)
    plan.check_possible()
    if plan.result.risks and consent is not None:
        raise Itemized("\n".join([*plan.result.risks, f"nothing was changed; {consent}"]))
    return carry_out(brokers, plan)


def apply_at_start(
    session: Session, file: ClusterFile, logins: Path, *, consent: str | None = None
) -> list[str]:
    """Apply a file to a cluster that raftlog has just started. Return the lines for its log."""
    with Brokers(replace(session, timeout_s=START_TIMEOUT_S)) as brokers:
        result = apply_file(brokers, file, logins=logins, consent=consent)
    # What a new cluster gets is in the file. Other changes are news.
    altered = [str(each) for each in result.changes if each.action != "add"]
    summary = f"applied {file.name}: {counted(len(result.changes), 'change')}"
    return [*altered, summary, *result.notes, *result.login_lines()]


def make_plan(
    brokers: Brokers, file: ClusterFile, *, logins: Path | None = None, only_compares: bool = False
) -> Plan:
    """Compare, and let the cluster check each step.

    With `only_compares`, it is no refusal if this user may not make a step. Without `logins`, the
    client files go to the user's own configuration, which is in no repository.
    """
    diff = compare(file, read_state(brokers, file.definition))
    cluster_id = str(brokers.retry(lambda: brokers.metadata(())).cluster_id)
    own_folder = profiles_file().with_name(LOGINS_FOLDER) / Path(cluster_id).name
    folder = LoginFolder(logins or own_folder, cluster_id=cluster_id)
    for step in diff.steps:
        try:
            _validate(brokers, step, folder, diff)
            diff.risks += _risks_of(brokers, step)
        except Unreachable:
            raise
        except ClientError as error:
            if not (only_compares and isinstance(error, NotAuthorized)):
                diff.refusals.append(file.at(_refused_item(step, error), str(error)))
    result = Applied(
        changes=tuple(change for step in diff.steps for change in changes_of(step)),
        refusals=tuple(dict.fromkeys(diff.refusals)),
        risks=tuple(_merged(diff.risks)),
        notes=tuple(dict.fromkeys(diff.notes)),
    )
    return Plan(file, diff.steps, folder, result)


def carry_out(brokers: Brokers, plan: Plan) -> Applied:
    """Make the steps in their order, and stop at the first that fails."""
    plan.check_possible()
    for number, step in enumerate(plan.steps):
        try:
            make_step(brokers, step, plan.logins)
        except ClientError as error:
            raise _unfinished(plan, number, error) from error
    if plan.steps:
        with suppress(NotAuthorized):  # The file may have taken this user's right to look.
            _wait_until_visible(brokers, plan.file)
    users = filter(None, map(login_of, plan.file.definition.users))
    logins = {user: path for user in users if (path := plan.logins.finish(user))}
    return replace(plan.result, logins=logins)


def make_step(brokers: Brokers, step: Step, logins: LoginFolder) -> None:
    match step:
        case AddRight(right):
            creation = acls.creation_of(
                right.principal, right.permission, right.operation, right.resource, right.host
            )
            request = {"creations": [creation]}
            (result,) = brokers.ask_controller(
                ApiKey.CREATE_ACLS, request, at_bootstrap=True
            ).results
            check(result.error_code, result.error_message)
        case RemoveRight(right):
            exact = acls.filter_of(right.principal, right.resource) | {
                "host_filter": right.host,
                "operation": right.operation,
                "permission_type": right.permission,
            }
            (result,) = brokers.ask_controller(
                ApiKey.DELETE_ACLS, {"filters": [exact]}, at_bootstrap=True
            ).filter_results
            for each in (result, *result.matching_acls):
                check(each.error_code, each.error_message)
        case CreateUser(name, mechanism):
            _create_user(brokers, name, mechanism, logins)
        case _:
            _send(brokers, step, validate_only=False, notes=[])


def _create_user(brokers: Brokers, name: str, mechanism: str, logins: LoginFolder) -> None:
    admin = connect(UserAdmin, brokers)
    with suppress(NotFound):
        admin.describe_user(name)
        return  # Somebody has created it since the plan was made.
    password = logins.write(brokers.session, name, mechanism)
    admin.set_password(name, password=password, mechanism=mechanism, force=True)


def _validate(brokers: Brokers, step: Step, logins: LoginFolder, diff: Diff) -> None:
    if isinstance(step, CreateUser):
        logins.check(step.name)
    elif not isinstance(step, AddRight | RemoveRight):  # Kafka's protocol can't validate ACLs.
        _send(brokers, step, validate_only=True, notes=diff.notes)


def _send(
    brokers: Brokers,
    step: CreateTopic | AlterConfigs | AddPartitions | AlterQuotas,
    *,
    validate_only: bool,
    notes: list[str],
) -> None:
    match step:
        case CreateTopic(name, topic):
            connect(TopicAdmin, brokers).create_topic(
                name, **topic._asdict(), validate_only=validate_only
            )
        case AlterConfigs(name, configs):
            connect(ConfigAdmin, brokers, warn=notes.append).alter_configs(
                TOPIC,
                name,
                configs={key: value for key, value in configs.items() if value is not None},
                unset=[key for key, value in configs.items() if value is None],
                validate_only=validate_only,
            )
        case AddPartitions(name, total):
            connect(PartitionAdmin, brokers).add_partitions(
                name, total=total, force=True, validate_only=validate_only
            )
        case AlterQuotas(owner, quotas):
            # Its warning would be about a user that a later step creates.
            connect(QuotaAdmin, brokers, warn=lambda _: None).alter_quotas(
                **owner._asdict(),
                quotas={key: value for key, value in quotas.items() if value is not None},
                unset=[key for key, value in quotas.items() if value is None],
                validate_only=validate_only,
            )


def _risks_of(brokers: Brokers, step: Step) -> list[str]:
    """Return what `topics alter` and `topics add-partitions` ask about."""
    if isinstance(step, AddPartitions):
        return partition_risks(brokers, [step.name], step.total)
    if not isinstance(step, AlterConfigs):
        return []
    resources = [Resource(TOPIC, step.name)]
    sections = (
        archived_losses(brokers, resources, step.changes),
        record_losses(brokers, resources, step.changes),
        _risks_of_job(brokers, step),
    )
    return ["\n".join(lines) for lines in sections if lines]


def _risks_of_job(brokers: Brokers, step: AlterConfigs) -> list[str]:
    """A job gives its topics the configs that it needs, which the file's author may not know."""
    from raftlog.pipelines.job_state.owners import Pipeline  # Its imports are slow.

    if removed := [name for name, value in step.values.items() if value is None]:
        with suppress(Refused):
            role = Pipeline(brokers).topics.get(step.name)
            if role is not None and role.job is not None:
                return [
                    f"job {role.job} writes topic {step.name}, and may need its "
                    f"{', '.join(removed)}; to keep that, add it to the file"
                ]
    return []


def _merged(risks: Sequence[str]) -> list[str]:
    """Return the risks with each heading once, above the lines of all topics."""
    sections: dict[str, list[str]] = {}
    for risk in risks:
        heading, *lines = risk.split("\n")
        sections.setdefault(heading, []).extend(lines)
    return ["\n".join([heading, *lines]) for heading, lines in sections.items()]


def _refused_item(step: Step, error: ClientError) -> Item:
    """Return the config that the cluster's error names, or else the item of the step."""
    if isinstance(step, CreateTopic | AlterConfigs):
        configs = step.topic.configs if isinstance(step, CreateTopic) else step.values
        if named := [name for name in configs if name in str(error) and configs[name] is not None]:
            return step.name, max(named, key=len)
    return item_of(step)


def _unfinished(plan: Plan, number: int, error: ClientError) -> ClientError:
    made = sum(1 for step in plan.steps[:number] for _ in changes_of(step))
    text = (
        f"{plan.file.at(item_of(plan.steps[number]), str(error))}. This stopped after {made} of "
        f"{counted(len(plan.result.changes), 'change')}; apply the file again to make the rest"
    )
    if isinstance(error, Refused):
        return Refused(error.code, text)
    return Unreachable(text) if isinstance(error, Unreachable) else ClientError(text)


def _wait_until_visible(brokers: Brokers, file: ClusterFile) -> None:
    """Apache Kafka answers before its brokers know a change, so a next run could repeat it."""
    deadline_s = monotonic_s() + brokers.session.timeout_s
    while steps := compare(file, read_state(brokers, file.definition)).steps:
        if monotonic_s() > deadline_s:
            raise ClientError(
                f"the cluster has accepted all changes, but still differs from {file.name}: "
                f"{next(changes_of(steps[0]))}. Another program may be changing it, too"
            )
        time.sleep(VISIBLE_POLL_S)
