"""Compares a schema that a client has sent with the versions of a subject.

A `Candidate` finds the version that already has the schema, checks whether the schema may become
the next version, and builds the record to store. Its methods parse schemas, so call them in a
thread. Source: Confluent's `KafkaSchemaRegistry.register` and `lookUpSchemaUnderSubject`.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator, Sequence
from functools import cached_property, partial
from typing import Any, Final, NamedTuple

from msgspec import UNSET, structs

from raftlog.clients.registry import errors
from raftlog.clients.registry.contracts import VERSION_PROPERTY, Contract
from raftlog.clients.registry.errors import RegistryError
from raftlog.clients.registry.formats import ParsedSchema
from raftlog.clients.registry.formats.compatibility import Level, problems
from raftlog.clients.registry.parsing import MAP_ENTRY, Parser, Source, guarded, referred_schema
from raftlog.clients.registry.records import AVRO, Reference, StoredSchema
from raftlog.clients.registry.settings import DEFAULTS, IMPORT, LEVEL, config_of, mode_of
from raftlog.clients.registry.state import LATEST, State, referred

PROTOBUF: Final = "PROTOBUF"


class NewSchema(NamedTuple):
    """A schema as a client sends it.

    `id` is allowed only in the mode IMPORT. With `version` -1, only the newest version can match.
    """

    text: str
    kind: str = AVRO
    references: tuple[Reference, ...] = ()
    metadata: Any = None
    rule_set: Any = None
    id: int | None = None
    version: int | None = None
    may_add: bool = True  # False if the client may only read the subject.


class Candidate:
    """A new schema, with a snapshot of its subject's versions and settings.

    Create it in the event loop, so that the snapshot is consistent. `everything` has all versions,
    and `living` those that are not soft-deleted. The methods raise RegistryError.
    """

    def __init__(
        self, parser: Parser, state: State, subject: str, new: NewSchema, *, normalize: bool
    ) -> None:
        self._parser = parser
        self._state = state
        self._subject = subject
        self.config = config_of(state, subject)
        self.mode = mode_of(state, subject)
        self.everything = state.versions(subject, deleted=True)
        self.living = [one for one in self.everything if not one.deleted]
        self.next_version = self.everything[-1].version + 1 if self.everything else 1
        self._normalize = (normalize or self.config.get("normalize", False)) and self.mode != IMPORT
        self._given = Contract(new.metadata, new.rule_set)
        self._has_text = bool(new.text) and not new.text.isspace()

        has_contract = new.metadata is not None or new.rule_set is not None
        if not self._has_text and self.living and has_contract:
            # The request changes only the contract, and keeps the newest version's schema.
            newest = self.living[-1]
            new = new._replace(text=newest.schema, kind=newest.kind, references=newest.needs)
        elif not self._has_text:
            raise RegistryError(errors.INVALID_SCHEMA, "Empty schema")
        self.new = new

        # Java's serializer sends the entry of a map as an explicit message. If it asks for
        # normalization, the message indexes in its records do not count these entries.
        self._folds_maps = (
            normalize and self._normalize and new.kind == PROTOBUF and MAP_ENTRY in new.text
        )
        self._needed = [referred_schema(state, subject, one) for one in new.references]

    @property
    def size_chars(self) -> int:
        """The total length of the schema, its direct references, and the largest version."""
        return (
            len(self.new.text)
            + sum(len(one.schema) for one in self._needed)
            + max((len(one.schema) for one in self.everything), default=0)
        )

    def is_like(self, other: Candidate) -> bool:
        """True if both candidates saw the same settings, versions and references."""
        return (
            self.config == other.config
            and self.mode == other.mode
            and self.everything == other.everything
            and self._needed == other._needed
        )

    @cached_property
    def sent(self) -> StoredSchema:
        """The schema as it was sent, with "latest" in its references resolved to a number."""
        references = tuple(
            structs.replace(one, version=needed.version)
            for one, needed in zip(self.new.references, self._needed, strict=True)
        )
        if self._normalize:
            references = tuple(sorted(set(references), key=structs.astuple))
        return StoredSchema(
            self._subject,
            0,
            0,
            schema_type=self.new.kind,
            references=references or UNSET,
            schema=self.new.text,
        )

    @cached_property
    def _source(self) -> Source:
        source = self._parser.source(
            self._state, structs.replace(self.sent, references=self.new.references)
        )
        return self._parser.folded(source) if self._folds_maps else source

    @property
    def other_texts(self) -> list[str]:
        """The texts that the same schema may be stored with.

        Other registries and earlier releases store some schemas as they are sent.
        """
        return [] if self._folds_maps else [self.new.text]

    @cached_property
    def _inherited(self) -> Contract:
        if self.mode == IMPORT:
            return self._given.canonical()
        inherited = self._given.inherited(
            contract_of(self.living[-1]) if self.living else Contract(), self.config
        )
        return (
            inherited if VERSION_PROPERTY in self._given.properties else inherited.without_version()
        )

    # --- Finding ----------------------------------------------------------------------------------

    def looked_up(self, *, deleted: bool) -> StoredSchema | None:
        """Return the version that has the schema."""
        return self._found(
            self.everything if deleted else self.living,
            [self._given.canonical(), self._inherited],
            may_fold=True,
        )

    def registered(self) -> StoredSchema | None:
        """Return the existing version that a registration should return, or None."""
        new = self.new
        if new.id is None and new.version not in (None, LATEST):
            # The client asks for a new version with this number. Only an import may be repeated.
            return None
        versions = self.living[-1:] if new.version == LATEST or not self._has_text else self.living
        versions = [
            one
            for one in versions
            if new.id in (None, one.id) and new.version in (None, LATEST, one.version)
        ]
        is_as_given = self._has_text and not any(self.config.get(name) for name in DEFAULTS)
        contracts = [self._given.canonical(), self._inherited] if is_as_given else [self._inherited]
        named_version = self._given.properties.get(VERSION_PROPERTY)
        if self.mode != IMPORT and named_version != str(self.next_version):
            # A wrong version property is corrected when the schema is stored. Ignore it here, or
            # each retry of the request would add a version.
            contracts.append(self._inherited.without_version())
        return self._found(
            versions,
            contracts,
            may_fold=self._normalize or not new.may_add or self.mode.startswith("READONLY"),
        )

    def _found(
        self, versions: Sequence[StoredSchema], contracts: Sequence[Contract], *, may_fold: bool
    ) -> StoredSchema | None:
        """Return the best of the versions that have the schema and one of the contracts.

        With `may_fold`, a Protobuf schema also matches a version whose `map<…>` fields are at other
        positions among the messages. That is tried last.
        """
        may_fold = (
            may_fold
            and self.new.kind == PROTOBUF
            and (self._folds_maps or MAP_ENTRY not in self.new.text)
        )
        places = self._places(self.sent)
        fitting = [
            one
            for one in reversed(versions)
            if one.kind == self.new.kind and (not places or self._places(one) == places)
        ]
        for alike in self._by_preference(fitting, contracts):
            found = self._same(alike)
            if found is None and may_fold:
                found = self._same(
                    [one for one in alike if "map<" in one.schema and MAP_ENTRY not in one.schema],
                    folded=True,
                )
            if found is not None:
                return found
        return None

    def _by_preference(
        self, versions: Sequence[StoredSchema], contracts: Sequence[Contract]
    ) -> Iterator[list[StoredSchema]]:
        """Yield the versions that have one of the contracts in groups, the best matches first."""
        last_resort: list[StoredSchema] = []
        for number, contract in enumerate(contracts):
            if contract in contracts[:number]:
                continue
            alike = [one for one in versions if contract.matches(contract_of(one), one.version)]
            if self.new.rule_set is None and contract != self._inherited:
                # An empty rule set is not the same as a missing one. If the request has none,
                # prefer a version with the inherited rules.
                last_resort += [one for one in alike if _has_empty_rules(one)]
                alike = [one for one in alike if not _has_empty_rules(one)]
            is_numbered = VERSION_PROPERTY in contract.properties
            yield [one for one in alike if _is_numbered(one) == is_numbered]
            yield [one for one in alike if _is_numbered(one) != is_numbered]
        yield last_resort

    def _places(self, schema: StoredSchema) -> set[tuple[str, tuple[str, int]]]:
        return {(one.name, referred(self._subject, one)) for one in schema.needs}

    def _same(
        self, versions: Sequence[StoredSchema], *, folded: bool = False
    ) -> StoredSchema | None:
        """Return the version with the same schema, preferably with exactly the same text.

        Other matches may have another layout, or refer to a type that this schema defines inline.
        """
        if not versions:
            return None
        source = self._parser.folded(self._source) if folded else self._source
        exact = {one.schema: one for one in reversed(versions) if one.needs == self.sent.needs}
        found = None if self._normalize else exact.get(self.new.text)
        found = found or exact.get(self._parser.text(source, normalize=self._normalize))
        for normalize in (False, True) if self._normalize else (False,):
            if found is not None:
                break
            digest = self._parser.digest(source, normalize=normalize)
            for one in versions:
                if normalize and self._places(one) != self._places(self.sent):
                    continue
                if self._digest(one, normalize=normalize, folded=folded) == digest:
                    return one
        return found

    def _digest(self, stored: StoredSchema, *, normalize: bool, folded: bool) -> bytes | None:
        try:
            source = self._parser.source(self._state, stored)
            return self._parser.digest(
                self._parser.folded(source) if folded else source, normalize=normalize
            )
        except RegistryError:  # Another registry has stored a schema that this one can't parse.
            return None

    # --- Adding a version -------------------------------------------------------------------------

    @property
    def _is_validated(self) -> bool:
        return (
            self.mode != IMPORT
            and self._has_text
            and bool(self.config.get("validateNewSchemas", True))
        )

    def stored(self, version: int) -> StoredSchema:
        """Return the schema as a new version, without its id."""
        contract = self._inherited
        has_version = any(
            VERSION_PROPERTY in one.properties
            for one in (self._given, *map(contract_of, self._parents))
        )
        if self.mode != IMPORT and (self.new.version is not None or has_version):
            contract = contract.with_version(version)
        text = self._parser.text(self._source, normalize=self._normalize, is_new=self._is_validated)
        no_rules: Any = UNSET if self.new.rule_set is None else {}
        metadata = contract.metadata or UNSET
        rule_set = contract.rule_set or no_rules
        return structs.replace(
            self.sent, version=version, schema=text, metadata=metadata, rule_set=rule_set
        )

    @property
    def _parents(self) -> list[StoredSchema]:
        """The version whose metadata is inherited, if any."""
        return self.living[-1:] if self.new.metadata is None else []

    def problems(self, versions: Sequence[StoredSchema]) -> list[str]:
        """Return the reasons why the schema is incompatible with these versions."""
        for needed in self._needed if self._is_validated else ():
            if needed.deleted:
                message = (
                    f"Invalid schema, details: the reference to subject {needed.subject!r} and "
                    f"version {needed.version} is deleted"
                )
                raise RegistryError(errors.INVALID_SCHEMA, message)

        parsed = self._parser.parse(self._source, is_new=self._is_validated)
        found = self._reserved_fields(parsed, versions) if self.config.get("validateFields") else []

        # With a compatibility group, compare only with versions that have the same value for it.
        group = self.config.get("compatibilityGroup")
        if group is not None:
            own = self._inherited.properties.get(group)
            versions = [one for one in versions if contract_of(one).properties.get(group) == own]
        older = [(one.version, partial(self._parsed, one)) for one in versions]
        return found + guarded(
            "The schemas can't be compared", problems, Level(self.config[LEVEL]), parsed, older
        )

    def _parsed(self, stored: StoredSchema) -> ParsedSchema:
        try:
            return self._parser.parse(self._parser.source(self._state, stored))
        except RegistryError as error:
            raise RegistryError(
                error.code,
                (
                    "The schemas can't be compared, "
                    f"because version {stored.version} can't be read: {error}"
                ),
            ) from None

    def _reserved_fields(self, parsed: ParsedSchema, versions: Sequence[StoredSchema]) -> list[str]:
        """Return the problems with field names that the metadata reserves."""
        reserved = self._inherited.reserved_fields
        removed = contract_of(versions[-1]).reserved_fields - reserved if versions else set()
        used = (
            reserved & guarded("The fields can't be read", _field_names, self.new.kind, parsed)
            if reserved
            else set()
        )
        return [
            *(
                f"the field {name} was reserved, and is missing in the new metadata"
                for name in sorted(removed)
            ),
            *(f"the field {name} is reserved" for name in sorted(used)),
        ]


def contract_of(schema: StoredSchema) -> Contract:
    return Contract(schema.metadata or None, schema.rule_set or None)


def _has_empty_rules(schema: StoredSchema) -> bool:
    """True if the version was registered with a rule set that has no rules."""
    return isinstance(schema.rule_set, dict) and contract_of(schema).canonical().rule_set is None


def _is_numbered(schema: StoredSchema) -> bool:
    return VERSION_PROPERTY in contract_of(schema).properties


def _field_names(kind: str, parsed: ParsedSchema) -> set[str]:
    """Return the names of the top-level fields of a schema."""
    if kind == PROTOBUF:
        from google.protobuf.descriptor_pb2 import FileDescriptorProto

        file = FileDescriptorProto.FromString(base64.b64decode(parsed.formatted("serialized")))
        return {field.name for message in file.message_type for field in message.field}
    root = json.loads(parsed.text)
    if not isinstance(root, dict):
        return set()
    if kind == AVRO:
        return {field["name"] for field in root.get("fields", ())}
    return set(root.get("properties", ()))
