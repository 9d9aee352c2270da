"""Defining a saved domain in this host's libvirt.

Always holds:
- No path in the archive is written to. State goes where this host's definition of the same domain
  keeps it, or else into libvirt's own directories, and never into a file of another domain.
- The state is in place before the domain is defined, so it cannot start with a blank TPM.
"""

from __future__ import annotations

import os
import pwd
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

import trio

from sheepfs.admin.backup.vms import domain_xml, host_files, libvirt_needs
from sheepfs.admin.backup.vms.choices import Choices
from sheepfs.admin.base.text import command, some_of
from sheepfs.admin.hypervisor import vm_archive
from sheepfs.admin.hypervisor.virsh import run_virsh
from sheepfs.admin.hypervisor.vm_archive import NVRAM, TPM, TPM_BACKEND, Archive, state_paths
from sheepfs.core.errors import ConflictError, SheepError, StillHeldError
from sheepfs.runtime.feedback import note

URI = "qemu:///system"
ANSWER_S = 120.0
"""A new host's libvirt first probes each emulator."""
_ROLES = {NVRAM: "UEFI variables", TPM: "TPM state"}


async def define(
    archive: Archive, paths: Mapping[str, Path], problems: Sequence[str], choices: Choices
) -> None:
    """Unpack a domain's state, and define the domain. Raises SheepError.

    Args:
        paths: where each of `archive.disks` is on this host.
        problems: why the VM is not ready, as far as the caller knows.
    """
    domain = vm_archive.parse_domain(archive.definition)
    others = await _domains()
    own = others.pop(archive.uuid, None)
    _check_identity(archive, own, others)
    await _check_stopped(archive)
    await _point_at_disks(domain, paths)
    domain_xml.move_files(domain, {source: str(path) for source, path in paths.items()})
    for generation in domain.iterfind("genid"):
        generation.text = None  # A new id tells the guest that it has gone back in time.
    capabilities = ElementTree.fromstring(await _virsh("capabilities"))
    problems = [*problems, *await libvirt_needs.missing_in_libvirt(domain, _virsh)]

    def plan() -> dict[str, Path]:
        missing = libvirt_needs.missing_on_host(domain, capabilities)
        choices.check_problems(archive.name, [*problems, *missing])
        return _place_state(archive, domain, own, others, choices)

    places = await trio.to_thread.run_sync(plan, abandon_on_cancel=True)
    if own is not None and not domain_xml.is_same(own, domain):
        choices.check_replacing(f"a definition of {archive.name}")
    # Again, because the checks above can take long.
    await _check_stopped(archive)
    await trio.to_thread.run_sync(_unpack, archive, places, capabilities)
    try:
        await _virsh("define", "/dev/stdin", given=domain_xml.as_text(domain))
    except SheepError as error:
        show = command("sheepctl vm define", archive.name)
        raise SheepError(
            f"libvirt has not defined {archive.name}: {error}. To adapt the definition to this"
            f" host, save it with `{show} --print`, edit it, and pass it with --definition FILE."
            " If you gave --snapshot, give it both times"
        ) from error
    if dropped := own is not None and _sources(own) - _sources(domain) - {""}:
        note(f"{archive.name} no longer uses {some_of(dropped)}, nor sees what it wrote there")
        await _note_snapshots(archive)


def _sources(domain: Element) -> set[str]:
    disks = (disk for disk in domain.iterfind("devices/disk") if not domain_xml.is_cdrom(disk))
    return {domain_xml.source_of(layer) for disk in disks for layer in domain_xml.layers(disk)}


async def _note_snapshots(archive: Archive) -> None:
    """libvirt keeps its records of external snapshots, even if their files are no longer used."""
    with suppress(SheepError):
        listed = await _virsh("snapshot-list", archive.uuid, "--external", "--name")
        if names := [name for name in listed.splitlines() if name]:
            forget = command("virsh snapshot-delete --metadata", archive.name, names[-1])
            note(
                f"libvirt still lists the snapshots {some_of(names)}, but {archive.name} has other"
                " files now. Do not revert to one that is newer than the definition; remove its"
                f" record, as with: {forget}"
            )


async def _virsh(*words: str, given: str = "") -> str:
    return await run_virsh(URI, *words, given=given, timeout_s=ANSWER_S, env=os.environ)


async def _domains() -> dict[str, Element]:
    """Return the domains of this host by UUID."""
    uuids = (await _virsh("list", "--all", "--uuid")).split()
    # One process for all, as virsh is slow to start. `echo` succeeds even if one is gone.
    commands = "".join(f"dumpxml --inactive --security-info {uuid}; " for uuid in uuids)
    found = ElementTree.fromstring(f"<all>{await _virsh(f'{commands}echo')}</all>")
    return {domain.findtext("uuid", ""): domain for domain in found}


def _check_identity(archive: Archive, own: Element | None, others: Mapping[str, Element]) -> None:
    if own is not None and (name := own.findtext("name", "")) != archive.name:
        raise ConflictError(
            f"this host's domain {name} has the UUID of {archive.name}. If it is the same VM, first"
            f" give it back its name: {command('virsh domrename', name, archive.name)}"
        )
    if any(other.findtext("name") == archive.name for other in others.values()):
        raise ConflictError(
            f"this host has another domain called {archive.name}: rename that with virsh domrename,"
            " or restore this VM with --name"
        )


async def _check_stopped(archive: Archive) -> None:
    if archive.uuid in await _virsh("list", "--uuid"):
        raise StillHeldError(f"{archive.name} is running on this host: stop it first")
    if archive.uuid in await _virsh("list", "--uuid", "--all", "--with-managed-save"):
        raise StillHeldError(
            f"{archive.name} has saved memory on this host, which would corrupt restored disks."
            f" To discard it: {command('virsh managedsave-remove', archive.name)}"
        )


async def _point_at_disks(domain: Element, paths: Mapping[str, Path]) -> None:
    """Change the sources that do not lead to the right files here, and eject missing media."""
    for disk in domain.iterfind("devices/disk"):
        for layer in list(domain_xml.layers(disk)):
            source, found = domain_xml.source_of(layer), await _file_of(layer)
            if source in paths:
                if found != paths[source]:
                    domain_xml.set_source(layer, str(paths[source]))
            elif domain_xml.is_cdrom(layer) and layer.get("type") != "network" and not found:
                domain_xml.remove(layer, "source")
                layer.set("type", "file")
                note(f"{source} is missing, so its CD-ROM drive is empty")


async def _file_of(layer: Element) -> Path | None:
    path = domain_xml.source_of(layer)
    try:
        if layer.get("type") == "volume":
            pool, _, volume = path.partition("/")
            path = (await _virsh("vol-path", f"--pool={pool}", f"--vol={volume}")).strip()
        return await trio.to_thread.run_sync(Path(path).resolve, True, abandon_on_cancel=True)
    except (SheepError, OSError):
        return None


def _place_state(
    archive: Archive,
    domain: Element,
    own: Element | None,
    others: Mapping[str, Element],
    choices: Choices,
) -> dict[str, Path]:
    """Choose each file's place, and name it in `domain`. Return those to be written. Blocks."""
    taken: set[Path] = set()
    for other in others.values():
        with suppress(vm_archive.ArchiveError):
            taken.update(path.resolve() for path in state_paths(other).values())
    to_write = {}
    for role, former in state_paths(domain).items():
        is_defined_here = own is not None and role in state_paths(own)
        # The former file may have outlived the VM's host on shared storage, and be newer.
        has_survived = not is_defined_here and former.is_file() and former.resolve() not in taken
        if has_survived and choices.keep_state:
            continue
        _relocate(role, domain, own, taken)
        place, data = state_paths(domain)[role], archive.files.get(role)
        if place.resolve() in taken:
            raise ConflictError(f"{place} belongs to another domain")
        if data is None:
            note(f"{archive.name} had no {_ROLES[role]} yet when it was saved")
        elif not (choices.keep_state and place.exists()):
            for path in (place, former) if has_survived else (place,):
                if host_files.differs(path, data):
                    choices.check_replacing(str(path), ", or --keep-state to use it")
            to_write[role] = place
        if place != former:
            note(f"{archive.name} now keeps its {_ROLES[role]} in {place}, not in {former}")
    return to_write


def _relocate(role: str, domain: Element, own: Element | None, taken: set[Path]) -> None:
    """Replace the path of the UEFI variables or the TPM state with one that this host chooses."""
    if role == NVRAM:
        path = vm_archive.default_nvram_path(domain)
        if path.resolve() in taken:  # A renamed domain keeps the file of its former name.
            path = path.with_stem(f"{domain.findtext('uuid')}_VARS")
        path = (own is not None and vm_archive.nvram_path(own)) or path
        if domain.findall("os/nvram") or path != vm_archive.nvram_path(domain):
            domain_xml.set_nvram(domain, str(path))
        return
    (backend,) = domain.findall(TPM_BACKEND)
    # swtpm's single file has another format than its directory, so the kind must stay.
    kind = "file" if backend.findall("source[@type='file']") else "dir"
    domain_xml.remove(backend, "source")
    if own is not None and (sources := own.findall(f"{TPM_BACKEND}/source[@type='{kind}']")):
        backend.extend(sources)
    elif kind == "file":
        path = vm_archive.default_tpm_directory(domain) / "state"
        ElementTree.SubElement(backend, "source", type=kind, path=str(path))


def _unpack(archive: Archive, places: Mapping[str, Path], capabilities: Element) -> None:
    """Write the files with the owners and modes that libvirt would give them. Blocks."""
    if path := places.get(NVRAM):
        label = capabilities.findtext("host/secmodel[model='dac']/baselabel", "")
        ids = re.fullmatch(r"\+(\d+):\+(\d+)", label)
        qemu = (int(ids[1]), int(ids[2])) if ids else None
        host_files.make_directory(path.parent, 0o755, qemu)
        host_files.put(path, archive.files[NVRAM], qemu)
    if path := places.get(TPM):
        for directory in reversed(path.parents[1:3]):
            host_files.make_directory(directory, 0o711)
        host_files.make_directory(path.parent, 0o700, swtpm := _swtpm_user())
        if path.suffix == ".permall":
            for suffix in (".volatilestate", ".savestate"):  # They belong to the replaced state.
                host_files.put(path.with_suffix(suffix), None, swtpm)
        host_files.put(path, archive.files[TPM], swtpm)


def _swtpm_user() -> host_files.Owner | None:
    """Return the distribution's. If qemu.conf names another, libvirt corrects it at the start."""
    for name in ("tss", "swtpm") if os.geteuid() == 0 else ():
        with suppress(KeyError):
            user = pwd.getpwnam(name)
            return user.pw_uid, user.pw_gid
    return None
