"""Lets a pydantic model with `extra="forbid"` read the computed fields that `produce` writes.

They become optional fields, which are removed after the validation. Removing them from the input
would take pydantic out of its JSON mode, in which a strict model accepts a string as a date.
"""

from __future__ import annotations

from typing import Any

from pydantic_core import core_schema


def ignoring_computed_fields(schema: Any, config: dict[str, Any]) -> Any:
    """Return a changed copy of a core schema. `config` belongs to the enclosing model."""
    if type(schema) in (list, tuple):
        return type(schema)(ignoring_computed_fields(part, config) for part in schema)
    if type(schema) is not dict:
        return schema
    config = schema.get("config", config) if "cls" in schema else config
    copy = {key: ignoring_computed_fields(part, config) for key, part in schema.items()}
    has_fields = copy.get("type") in ("model-fields", "dataclass-args")
    forbids_extra = config.get("extra_fields_behavior") == "forbid"
    if has_fields and forbids_extra and copy.get("computed_fields"):
        return _with_ignored_fields(copy)
    return copy


def _with_ignored_fields(schema: Any) -> Any:
    is_model = schema["type"] == "model-fields"
    optional = core_schema.with_default_schema(core_schema.any_schema(), default=None)
    names = []
    for computed in schema["computed_fields"]:
        alias = computed.get("alias", computed["property_name"])
        name = f"computed {alias}"  # No real field has a space in its name.
        names.append(name)
        if is_model:
            schema["fields"][name] = core_schema.model_field(optional, validation_alias=alias)
        else:
            field = core_schema.dataclass_field(name, optional, validation_alias=alias)
            schema["fields"].append(field)

    def remove(validated: Any) -> Any:
        values = validated[0]
        for name in names:
            del values[name]
        if is_model:
            _, _, fields_set = validated
            fields_set.difference_update(names)
        return validated

    return core_schema.no_info_after_validator_function(remove, schema)
