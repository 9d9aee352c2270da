"""Resumable uploads of disk images.

Always holds:
- An image arrives in pieces, each with its offset. After a lost connection or a reload, the browser
  asks how much has arrived and resumes there.
- The disk appears only when the image is complete; an aborted upload leaves nothing behind.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from itertools import count
from typing import TYPE_CHECKING

import trio

from console.changes import Done, Form, Later, name_in, new_copies_in, number_in
from sheepfs.admin.base.text import printable
from sheepfs.admin.transfer.access import Access
from sheepfs.admin.transfer.images import check_format, import_stream
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.names import check_vdi_size
from sheepfs.runtime.units import format_size

if TYPE_CHECKING:
    from sheepfs.cluster.holder_requests import OnProgress

SILENT_S = 600.0
"""An upload is aborted after this long without data."""
WAITS_S = 5.0
"""An upload is shown as waiting after this long without data."""


class Upload:
    """An upload in progress.

    Attributes:
        at: bytes received so far.
        file: its name on the user's side.
        format: None: by the contents.
        member: the disk to take from an archive that has several.
    """

    def __init__(self, user: str, form: Form) -> None:
        """Begin with what a form says (UsageError)."""
        self.user = user
        self.name = name_in(form)
        self.file = os.path.basename(form.get("file", ""))[:255]
        self.size = number_in(form, "size")
        self.copies = new_copies_in(form)
        self.format = check_format(form.get("format") or None)
        self.member = form.get("member") or None
        check_vdi_size(self.size)
        self.at = 0
        self.is_over = False
        self._heard_at = trio.current_time()
        self._is_fed = False
        self._sender, self._pieces = trio.open_memory_channel[bytes](0)

    @property
    def waits(self) -> bool:
        """Whether nobody sends it now."""
        return not self._is_fed and trio.current_time() - self._heard_at > WAITS_S

    async def feed(self, at: int, chunks: AsyncIterator[bytes]) -> None:
        """Accept the next piece, and advance `self.at`.

        Raises:
            UsageError: it does not begin where the last piece ended, or the image is given up.
        """
        if self._is_fed or self.is_over or at != self.at:
            raise UsageError("the console does not expect this part of the image now")
        self._is_fed = True
        try:
            async for chunk in chunks:
                if self.at + len(chunk) > self.size:
                    raise UsageError("the upload is larger than the file")
                if chunk:
                    await self._sender.send(chunk)
                    self.at += len(chunk)
                    self._heard_at = trio.current_time()
            if self.at == self.size:
                self._sender.close()
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise UsageError("the upload was abandoned") from error
        finally:
            self._is_fed = False

    async def store(self, access: Access, on_progress: OnProgress) -> Done:
        """Import the image as it arrives. Raises SheepError: no disk was created."""
        received = 0

        async def receive() -> bytes:
            nonlocal received
            if received == self.size:
                return b""
            with trio.move_on_after(SILENT_S):
                data = await self._pieces.receive()
                received += len(data)
                on_progress(received, self.size)
                return data
            raise SheepError(f"the browser sent no data for {SILENT_S / 60:g} minutes")

        try:
            done = await import_stream(
                access, receive, self.file, self.name,
                image_format=self.format, copies=self.copies, member=self.member,
            )  # fmt: skip
        finally:
            self.is_over = True
            self._pieces.close()
        return Done(f"imported {done.name} from {printable(self.file)}, {format_size(done.size)}")


class Uploads:
    """All uploads in progress, by number."""

    def __init__(self, connect: Callable[[], AbstractAsyncContextManager[Access]]) -> None:
        self._connect = connect
        self._numbers = count(1)
        self._uploads: dict[int, Upload] = {}

    def begin(self, user: str, form: Form, start: Callable[[str, Later], object]) -> int:
        """Start an upload and return its number. Raises UsageError.

        Args:
            start: runs the import in the background (`Jobs.start`).
        """
        upload, number = Upload(user, form), next(self._numbers)

        async def do(on_progress: OnProgress) -> Done:
            try:
                on_progress(0, upload.size)
                async with self._connect() as access:
                    return await upload.store(access, on_progress)
            finally:
                del self._uploads[number]

        start(user, Later(f"importing {upload.name}", do))
        self._uploads[number] = upload
        return number

    def find(self, number: int, user: str) -> Upload:
        """Return a user's upload (UsageError)."""
        upload = self._uploads.get(number)
        if upload is None or upload.user != user:
            raise UsageError("this upload was abandoned, or never started")
        return upload

    def waiting(self, user: str) -> dict[int, Upload]:
        """Return a user's uploads that nobody sends now."""
        return {n: one for n, one in self._uploads.items() if one.user == user and one.waits}
