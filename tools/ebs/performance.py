"""Volume types, and the IOPS and throughput settings that each allows."""

from __future__ import annotations

from typing import NamedTuple

from ebs.api_errors import ApiError, invalid, missing
from sheepfs.admin.platforms.ebs.records import VolumeFacts

MOST_IOPS = 256_000
MOST_THROUGHPUT = 2_000
"""MiB/s."""
TYPES_WITH_IOPS = ("gp3", "io1", "io2")


class Performance(NamedTuple):
    """Limits of a volume; None: its type has none.

    Attributes:
        throughput: MiB/s.
    """

    iops: int | None
    throughput: int | None


def check(kind: str, iops: int | None, throughput: int | None) -> None:
    """Refuse limits that a volume type cannot have (ApiError)."""
    if iops is None and kind in ("io1", "io2"):
        raise missing("iops")
    if iops is not None and kind not in TYPES_WITH_IOPS:
        raise _not_for("iops", kind)
    if throughput is not None and kind != "gp3":
        raise _not_for("throughput", kind)
    if iops is not None and iops > MOST_IOPS:
        # The Kubernetes driver reads the number from the answer to a dry run.
        raise invalid(f"Volume iops of {iops} is too high; maximum is {MOST_IOPS}")
    if throughput is not None and throughput > MOST_THROUGHPUT:
        raise invalid(
            f"Volume throughput of {throughput} is too high; maximum is {MOST_THROUGHPUT}"
        )
    if min(iops or 1, throughput or 1) < 1 or 0 in (iops, throughput):
        raise invalid("iops and throughput are 1 or more")


def shown(facts: VolumeFacts, size_gib: int) -> Performance:
    """Return a volume's own limits, or else Amazon's defaults for its type."""
    by_type = {
        "gp2": Performance(min(max(100, 3 * size_gib), 16_000), None),
        "gp3": Performance(3_000, 125),
    }.get(facts.type, Performance(None, None))
    return Performance(facts.iops or by_type.iops, facts.throughput or by_type.throughput)


def _not_for(parameter: str, kind: str) -> ApiError:
    return ApiError(
        "InvalidParameterDependency",
        f"The parameter {parameter} is not supported for {kind} volumes.",
    )
