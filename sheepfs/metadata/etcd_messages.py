"""Builds etcd3's protobuf messages for the protobuf that is installed.

etcd3's generated modules date from 2019. Current protobuf loads them only in its slow pure Python
implementation, which is chosen once for a whole process. Each of them also holds its `.proto` file
in serialized form, and any implementation can build the messages from that.
"""

from __future__ import annotations

import ast
import re
import sys
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any

from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper
from google.protobuf.message_factory import GetMessageClass

_MODULES = ("kv_pb2", "auth_pb2", "rpc_pb2")
"""Each depends only on those before it."""
_SERIALIZED = re.compile(r"^  serialized_pb=_b\(('.*')\)$", re.MULTILINE)


def replace_generated_modules() -> None:
    """Call before etcd3 is imported. One that is loaded, or was generated anew, is left alone."""
    spec = None if "etcd3" in sys.modules else find_spec("etcd3")
    if spec is None or spec.origin is None:
        return
    folder = Path(spec.origin).with_name("etcdrpc")
    found = [_SERIALIZED.search((folder / f"{name}.py").read_text()) for name in _MODULES]
    literals = [match[1] for match in found if match]
    if len(literals) < len(_MODULES):
        return
    # Not the default pool: the host program may have an auth.proto of its own.
    pool = DescriptorPool()
    for name, literal in zip(_MODULES, literals, strict=True):
        file = pool.AddSerializedFile(ast.literal_eval(literal).encode("latin1"))
        module = _module(f"etcd3.etcdrpc.{name}", file)
        sys.modules[module.__name__] = module


def _module(name: str, file: Any) -> ModuleType:
    module = ModuleType(name)
    names = vars(module)
    names["DESCRIPTOR"] = file
    for message in file.message_types_by_name.values():
        names[message.name] = GetMessageClass(message)
    for enum in file.enum_types_by_name.values():
        names[enum.name] = EnumTypeWrapper(enum)
        names.update((value.name, value.number) for value in enum.values)
    return module
