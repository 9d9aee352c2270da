"""Request and response shapes, from the models that Amazon publishes with botocore.

Always holds:
- botocore's models are read only here, and on demand. Of their 35 MiB, only the shapes of supported
  actions and the names of the others are kept.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from botocore.model import Shape as BotocoreShape


_OUR_VALUES = ("InstanceType",)
"""Shapes whose enum is ignored, because our values differ from Amazon's."""


class ShapeMember(NamedTuple):
    """A field of a structure.

    Attributes:
        asked: its name in a request's form.
        answered: its name in an answer, and everywhere in the EBS direct APIs.
        place: where HTTP carries it there: `uri`, `querystring`, `header`; `payload`: it is the
            body; empty: in the body, which is JSON.
    """

    asked: str
    answered: str
    shape: Shape
    place: str = ""


class Shape(NamedTuple):
    """What a value looks like.

    Attributes:
        kind: `structure`, `list`, or a scalar: `string`, `integer`, `boolean`, `timestamp` …
        members: of a structure.
        item: of a list.
        enum: the values that a string may have; empty: any.
        least, most: bounds of a number or of a string's length; EC2 actions check their own.
    """

    kind: str
    members: Mapping[str, ShapeMember] = {}
    required: Collection[str] = ()
    item: Shape | None = None
    item_name: str = "item"
    enum: Collection[str] = ()
    least: int | None = None
    most: int | None = None


class Operation(NamedTuple):
    """An action: what it takes, and what it answers.

    Attributes:
        method, path: its route in the EBS direct APIs, such as `/snapshots/{snapshotId}`.
        status: the HTTP status on success.
    """

    input: Shape
    output: Shape
    method: str = "POST"
    path: str = "/"
    status: int = 200


class Model(NamedTuple):
    """A service's actions.

    Attributes:
        operations: those that were asked for.
        others: names of the rest.
        namespace: of the answers' XML.
    """

    operations: Mapping[str, Operation]
    others: Collection[str]
    namespace: str


def load(service: str, actions: Collection[str]) -> Model:
    """Read the model of `ec2`, `sts` or `ebs`. Takes half a second."""
    # Imported late, to keep --help fast.
    from botocore.loaders import Loader
    from botocore.model import ServiceModel

    found = ServiceModel(Loader().load_service_model(service, "service-2"), service)
    operations = {}
    for name in actions:
        model = found.operation_model(name)
        operations[name] = Operation(
            _shape(model.input_shape),
            _shape(model.output_shape),
            model.http["method"],
            model.http["requestUri"],
            model.http.get("responseCode", 200),
        )
    others = frozenset(found.operation_names) - frozenset(actions)
    return Model(operations, others, found.metadata.get("xmlNamespace", ""))


def _shape(shape: BotocoreShape | None) -> Shape:
    if shape is None:
        return Shape("structure")
    if shape.type_name == "list":
        name = shape.member.serialization.get("name", "member")
        return Shape("list", item=_shape(shape.member), item_name=name)
    if shape.type_name != "structure":
        enum = () if shape.name in _OUR_VALUES else getattr(shape, "enum", ())
        least, most = (shape.metadata.get(limit) for limit in ("min", "max"))
        return Shape(shape.type_name, enum=frozenset(enum), least=least, most=most)
    members = {}
    for name, member in shape.members.items():
        located = member.serialization.get("name", name)
        asked = member.serialization.get("queryName", located[0].upper() + located[1:])
        is_body = shape.serialization.get("payload") == name
        place = "payload" if is_body else member.serialization.get("location", "")
        members[name] = ShapeMember(asked, located, _shape(member), place)
    return Shape("structure", members, frozenset(shape.required_members))
