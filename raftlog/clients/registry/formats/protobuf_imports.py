"""The files that a Protobuf schema may import without a reference.

No name from a schema is ever used as a path.
"""

from __future__ import annotations

import pkgutil
from functools import cache
from importlib import import_module, resources
from typing import Final

GOOGLE_PACKAGES: Final = (
    "google.protobuf",
    "google.protobuf.compiler",
    "google.type",
    "google.api",
    "google.rpc",
    "google.rpc.context",
)
# Python's protobuf has no modules for these. The folder google_protos has unchanged copies from
# grpcio-tools 1.86.0, with Google's BSD licence. They use options of descriptor.proto, so a newer
# copy may need a newer version of protobuf in pyproject.toml.
FEATURES: Final = {
    f"google/protobuf/{name}": f"google_protos/{name}"
    for name in ("cpp_features.proto", "java_features.proto", "go_features.proto")
}
CONFLUENT: Final = {  # As Kafka Connect's converter imports them.
    "confluent/meta.proto": """
        syntax = "proto3"; package confluent; import "google/protobuf/descriptor.proto";
        message Meta {
            string doc = 1; map<string, string> params = 2;
            repeated string tags = 3; repeated Rule rules = 4;
        }
        message Rule { string name = 1; string doc = 2; string expr = 3; string sql = 4; }
        extend google.protobuf.FileOptions { Meta file_meta = 1088; }
        extend google.protobuf.MessageOptions { Meta message_meta = 1088; }
        extend google.protobuf.FieldOptions { Meta field_meta = 1088; }
        extend google.protobuf.EnumOptions { Meta enum_meta = 1088; }
        extend google.protobuf.EnumValueOptions { Meta enum_value_meta = 1088; }
    """,
    "confluent/type/decimal.proto": """
        syntax = "proto3"; package confluent.type;
        message Decimal { bytes value = 1; uint32 precision = 2; int32 scale = 3; }
    """,
    "confluent/type/variant.proto": """
        syntax = "proto3"; package confluent.type;
        message Variant { bytes metadata = 1; bytes value = 2; }
    """,
}


def well_known(name: str) -> str | bytes | None:
    """Return a well-known file as text or as a serialized descriptor, or None if it is unknown."""
    if name in FEATURES:
        file = resources.files("raftlog.clients.registry.formats").joinpath(FEATURES[name])
        return file.read_text(encoding="utf-8")
    module = _modules().get(name) if name.startswith("google/") else None
    if module is None:
        return CONFLUENT.get(name)
    return bytes(import_module(module).DESCRIPTOR.serialized_pb)


def file_defining(type_name: str) -> str | None:
    """Return the name of the well-known file that defines a type, or None.

    Confluent's registry knows these types without an import.
    """
    name = type_name.removeprefix(".")
    if name in ("confluent.type.Decimal", "confluent.type.Variant"):
        return f"{name.lower().replace('.', '/')}.proto"
    if not name.startswith(("google.protobuf.", "google.type.")):
        return None
    # The first three parts are the package and the top-level type.
    return _google_types().get(".".join(name.split(".")[:3]))


@cache
def _google_types() -> dict[str, str]:
    files = (
        import_module(module).DESCRIPTOR
        for module in _modules().values()
        if module.startswith(("google.protobuf.", "google.type."))
    )
    return {
        one.full_name: file.name
        for file in files
        for one in (*file.message_types_by_name.values(), *file.enum_types_by_name.values())
    }


@cache
def _modules() -> dict[str, str]:
    """Return the generated module of each of Google's files."""
    found = {}
    for package in GOOGLE_PACKAGES:
        folder = package.replace(".", "/")
        for module in pkgutil.iter_modules(import_module(package).__path__):
            if module.name.endswith("_pb2"):
                file_name = f"{folder}/{module.name.removesuffix('_pb2')}.proto"
                found[file_name] = f"{package}.{module.name}"
    return found
