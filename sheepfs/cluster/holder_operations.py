"""Operations on a whole VDI, which only its holder may do.

This mount becomes the holder for the duration of the operation. If another mount holds the VDI,
that one is asked to do it, by a request in etcd that names the operation (holder_requests.py).
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

import trio

from sheepfs.cluster.attachments import Attachments
from sheepfs.cluster.birth import Birth
from sheepfs.cluster.group_snapshots import GroupSnapshots, decode_group
from sheepfs.cluster.holder_requests import (
    FLUSH,
    GIVE_WAY,
    HAND_OVER,
    NoAnswerError,
    OnProgress,
    ask_holder,
)
from sheepfs.cluster.layer_transactions import attachment_of
from sheepfs.cluster.rewriting import Rewriting
from sheepfs.cluster.snapshots import Snapshots
from sheepfs.core.backend import Sharing
from sheepfs.core.doubt import check_not_doubtful
from sheepfs.core.errors import HeldElsewhereError, RetryableError, UnreachableError, UsageError
from sheepfs.core.names import check_vdi_size
from sheepfs.core.records import RequestRecord, VdiRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.runtime.callbacks import completion
from sheepfs.volume.mapping import sweep
from sheepfs.volume.volume import Volume
from sheepfs.volume.write_gate import LetGoError

log = logging.getLogger(__name__)

HOLDER_TRIES = 5

_Operation = Callable[[Volume, Mapping[str, str], OnProgress], Awaitable[object]]


class HolderOperations:
    """Runs holder operations for this mount, and on request for others."""

    def __init__(
        self,
        catalog: Catalog,
        attachments: Attachments,
        snapshots: Snapshots,
        groups: GroupSnapshots,
        rewriting: Rewriting,
        sharing: Sharing | None = None,
    ) -> None:
        self._sharing = sharing or Sharing()
        self._catalog = catalog
        self._attachments = attachments

        async def clone(volume: Volume, words: Mapping[str, str], _: OnProgress) -> None:
            await snapshots.clone(volume, words["name"], Birth.decode(words))

        self._operations: dict[str, _Operation] = {
            "snapshot": lambda volume, words, _: snapshots.snapshot(volume, words["tag"]),
            "clone": clone,
            # Separate names make older mounts refuse these instead of ignoring the `Birth`.
            "snapshot as": lambda volume, words, _: snapshots.snapshot(
                volume, words["tag"], Birth.decode(words)
            ),
            "snapshot group": lambda volume, words, _: groups.take(volume, decode_group(words)),
            "clone as": clone,
            "clone with size and mode": clone,
            "freeze": lambda volume, words, _: snapshots.freeze(volume),
            "flatten": lambda volume, words, on_progress: rewriting.flatten(volume, on_progress),
            "copies": lambda volume, words, on_progress: rewriting.change_pool(
                volume, on_progress, copies=int(words["copies"])
            ),
            "class": lambda volume, words, on_progress: rewriting.change_pool(
                volume, on_progress, device_class=words["class"]
            ),
            "cancel move": lambda volume, words, on_progress: rewriting.cancel(volume, on_progress),
            "resize": lambda volume, words, _: self._resize(volume, int(words["size"])),
            "grow": lambda volume, words, _: _grow(volume, int(words["size"])),
            "limit": lambda volume, words, _: _limit(volume, words),
            "sweep": lambda volume, words, _: volume.as_holder(sweep),
            FLUSH: lambda volume, words, _: completion(volume.flush),
            GIVE_WAY: lambda volume, words, _: volume.give_way(),
            HAND_OVER: lambda volume, words, _: self._hand_over(volume),
        }

    async def _resize(self, volume: Volume, size: int) -> None:
        check_vdi_size(size)
        check_not_doubtful(volume.name, volume.record)
        if size < volume.size:
            await self._catalog.claims.check_writable(volume.name, volume.record.id)
        await volume.as_holder(lambda held: held.resize(size))

    async def _hand_over(self, volume: Volume) -> None:
        if self._sharing.on_handover is None:
            raise HeldElsewhereError(f"{volume.name} is in use by a program without a mount")
        await self._sharing.on_handover(volume.record.id)

    async def run(
        self, volume: Volume, what: str, arguments: dict[str, str], on_progress: OnProgress
    ) -> None:
        """Do something with an open volume, as its holder, or have its holder do it.

        Raises:
            UnreachableError: its holder keeps changing, or does not answer.
            SheepError: it failed; RefusedByHolderError if at another holder.
        """
        vdi = volume.record.id
        for _ in range(HOLDER_TRIES):
            try:
                await volume.borrow()
                try:
                    await self._operations[what](volume, arguments, on_progress)
                finally:
                    with trio.CancelScope(shield=True):
                        await volume.give_back()
                return
            except HeldElsewhereError as held:
                lease = (await self._attachments.lease()).lease
                is_free = partial(self._attachments.is_free, vdi)
                try:
                    await ask_holder(
                        self._catalog, vdi, what, arguments, lease, on_progress, is_free
                    )
                    return
                except NoAnswerError as error:
                    raise NoAnswerError(f"{error}: {held}") from error
                except RetryableError as error:
                    # The holder let it go meanwhile, or another took it.
                    log.info("%s of %s: %s", what, volume.name, error)
        raise UnreachableError(f"{volume.name} keeps moving between mounts: try again")

    async def serve(self, volume: Volume, request: RequestRecord, on_progress: OnProgress) -> bool:
        """Serve another host's request; return False if the volume is not (still) held here.

        Raises:
            UsageError: there is no such operation, or its arguments are bad.
            SheepError: it could not be done.
        """
        if request.what in (GIVE_WAY, HAND_OVER):
            # The lock is visible before the attach completes, and the requester would not retry
            # soon. Other requests must not wait: another mount may run them meanwhile.
            await volume.settled()
        if volume.attached is not None:
            await volume.revalidate()  # A holder that was replaced must not answer for the new one.
        attached = volume.attached
        if attached is None or attached.replicator.fenced:
            return False
        operation = self._operations.get(request.what)
        if operation is None:
            raise UsageError(f"this mount is too old to do {request.what!r}")
        try:
            await operation(volume, request.arguments, on_progress)
        except LetGoError as error:
            # The last program closed it. The requester does the rest, or asks the next holder.
            log.info("%s of %s: %s", request.what, volume.name, error)
            return False
        except HeldElsewhereError:
            if volume.attached is not None:
                raise
            return False  # It was handed over meanwhile: the next holder answers.
        except (KeyError, ValueError) as error:
            raise UsageError(f"a bad request for {request.what!r}: {error}") from error
        finally:
            if volume.attached is not attached:
                # Its programs released it meanwhile, and the operation has borrowed it again.
                with trio.CancelScope(shield=True):
                    await volume.give_back()
        return True


async def _grow(volume: Volume, size: int) -> None:
    check_vdi_size(size)
    if volume.size < size:
        check_not_doubtful(volume.name, volume.record)
        await volume.as_holder(lambda held: held.resize(max(size, held.live.size)))


async def _limit(volume: Volume, words: Mapping[str, str]) -> None:
    def change(record: VdiRecord) -> VdiRecord:
        return dataclasses.replace(
            record,
            iops=int(words.get("iops", record.iops)),
            bandwidth=int(words.get("bandwidth", record.bandwidth)),
        )

    await attachment_of(volume).commit(change)
    volume.follow_limits()
