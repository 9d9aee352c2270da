"""What tables and findings call a VM, given that several VMs may have one name."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable


def repeated(names: Iterable[str]) -> set[str]:
    """Return the names that occur more than once."""
    return {name for name, count in Counter(names).items() if count > 1}


def vm_label(name: str, uuid: str, ambiguous: Collection[str]) -> str:
    """Return a VM's name, with its UUID if the name is among those that several VMs have."""
    return f"{name} ({uuid})" if uuid and name in ambiguous else name
