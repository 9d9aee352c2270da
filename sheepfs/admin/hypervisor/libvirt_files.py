"""The domains in libvirt's own files, for when its daemon does not answer. It blocks.

Guests keep running without the daemon. Only the daemon changes these files, so they stay true.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

from sheepfs.admin.hypervisor.guests import Domain

RUNNING, DEFINED = Path("/run/libvirt"), Path("/etc/libvirt")


def domains(only: Collection[str] | None) -> list[Domain]:
    """Return all domains that can be read, or those with these UUIDs. They have no `xml`."""
    pools = {
        pool.findtext("name", ""): pool.findtext("target/path", "")
        for top in (DEFINED, RUNNING)
        for pool in _elements(top / "storage", "pool")
    }
    live, defined = (
        {each.findtext("uuid", ""): each for each in _elements(top / "qemu", "domain")}
        for top in (RUNNING, DEFINED)
    )
    found = []
    for uuid in sorted({*live, *defined} - {""}):
        both = [each[uuid] for each in (live, defined) if uuid in each]
        if only is None or uuid in only:
            found.append(Domain.of(both, "", uuid in live, pools))
    return found


def _elements(folder: Path, tag: str) -> Iterator[Element]:
    """Yield what each file defines. The file of a running object wraps that in its status."""
    for path in sorted(folder.glob("*.xml")):
        with suppress(OSError, ElementTree.ParseError):
            root = ElementTree.parse(path).getroot()
            yield from [root] if root.tag == tag else root.findall(tag)
