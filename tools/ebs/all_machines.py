"""Attaches, detaches and changes the disks of virtual machines, on whichever host they run."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

import trio

from ebs.api_errors import ApiError, from_sheepfs, unsupported
from ebs.local_machines import LocalMachines
from sheepfs.admin.platforms.ebs.instances import InstanceRegistry, RefusedByHostError
from sheepfs.core.errors import MALFORMED, SheepError
from sheepfs.core.records import RequestRecord

_Operation = Callable[[LocalMachines, str, int, Mapping[str, str]], Awaitable[None]]
"""On an instance's VDI."""

_OPERATIONS: Mapping[str, _Operation] = {
    "attach": lambda here, instance, vdi, words: here.attach(instance, vdi, words["device"]),
    "detach": lambda here, instance, vdi, _: here.detach(instance, vdi),
    "change": lambda here, instance, vdi, words: here.change(instance, vdi, int(words["size"])),
}


class AllMachines(InstanceRegistry[LocalMachines]):
    """Finds virtual machines, and changes their disks, wherever they run."""

    async def run(self) -> None:
        """Publish this host's machines, and serve requests from other services."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.here.run)
            await self.serve(self._for_other_host)

    async def do(self, what: str, instance: str, vdi: int, **arguments: str) -> None:
        """Do something with a disk of an instance.

        Args:
            what: `attach` (with `device`), `detach`, or `change` (with `size`, in bytes).

        Raises:
            ApiError: it cannot be done.
            RetryableError: its host does not answer or is gone; the outcome is unknown.
        """
        request = RequestRecord(what, {"vdi": str(vdi), **arguments})
        try:
            await self.send(instance, request, self._operate)
        except RefusedByHostError as error:
            code, _, text = str(error).partition(": ")
            raise ApiError(code, text) from error

    async def _for_other_host(self, instance: str, request: RequestRecord) -> None:
        """Serve another service's request; an error's code and text are passed on to its client."""
        try:
            await self._operate(instance, request)
        except ApiError as error:
            raise SheepError(f"{error.code}: {error}") from error
        except SheepError as error:
            told = from_sheepfs(error)
            raise SheepError(f"{told.code}: {told}") from error
        except MALFORMED as error:
            raise SheepError(f"InternalError: {request.what} failed: {error!r}") from error

    async def _operate(self, instance: str, request: RequestRecord) -> None:
        operation = _OPERATIONS.get(request.what)
        if operation is None:
            raise unsupported(f"{request.what!r} on this host, whose version is too old,")
        await operation(self.here, instance, int(request.arguments["vdi"]), request.arguments)
