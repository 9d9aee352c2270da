"""HTTP handlers for uploading and downloading disks."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Any
from urllib.parse import quote

import trio
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.types import Receive, Scope, Send

from console.changes import Desk, Done, find_disk, number_in, tell
from console.forms import demand_own_site, demand_right, demand_writer, read_form
from console.jobs import Jobs
from console.logins import Login
from console.uploads import Uploads
from sheepfs.admin.transfer.access import Access, Readable
from sheepfs.admin.transfer.files import STREAM
from sheepfs.admin.transfer.image_copies import check_export
from sheepfs.admin.transfer.images import send_image, unchanging
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.names import snapshot_file
from sheepfs.core.wire import Buffer
from sheepfs.runtime.tasks import plain_errors

log = logging.getLogger(__name__)


class Transfers:
    """Handles uploads and downloads of whole disks; both need a user who may write."""

    def __init__(self, desk: Desk, works: Jobs, uploads: Uploads) -> None:
        self._desk = desk
        self._jobs = works
        self._uploads = uploads

    async def begin(self, request: Request, login: Login) -> Response:
        """Start an upload, and respond with its number."""
        try:
            form = await read_form(request)
            demand_right(form.get("token", ""), login)
            number = self._uploads.begin(login.name, form, self._jobs.start)
        except SheepError as error:
            return JSONResponse({"error": str(error)}, 422)
        return JSONResponse({"upload": number, "at": 0})

    async def feed(self, request: Request, login: Login) -> Response:
        """Accept a piece of an image; respond with the offset reached, even to a wrong piece."""
        try:
            demand_own_site(request)
            demand_right(request.headers.get("x-token", ""), login)
            upload = self._uploads.find(request.path_params["number"], login.name)
            at = number_in(dict(request.query_params), "at")
        except SheepError as error:
            return JSONResponse({"error": str(error)}, 422)
        try:
            async with aclosing(request.stream()) as chunks:
                await upload.feed(at, chunks)
        except UsageError as error:
            is_over = upload.is_over
            content: dict[str, Any] = {"error": str(error), "at": None if is_over else upload.at}
            return JSONResponse(content, 409)
        return JSONResponse({"at": upload.at})

    async def download(self, request: Request, login: Login) -> Response:
        """Send a disk that nobody uses, or a snapshot."""
        demand_writer(login)
        disk = await find_disk(self._desk.session, request.path_params["vdi"])
        tag = request.query_params.get("snapshot", "")
        return Download(self._desk, login.name, disk.name, tag)


class Download(Response):
    """A disk's file, byte for byte."""

    def __init__(self, desk: Desk, user: str, name: str, tag: str) -> None:
        super().__init__()
        self._desk = desk
        self._user = user
        self._name = name
        self._tag = tag
        self._file = snapshot_file(name, tag) if tag else name

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the image until it ends or the browser disconnects."""
        async with trio.open_nursery() as nursery:

            async def watch() -> None:
                while (await receive())["type"] != "http.disconnect":
                    pass
                nursery.cancel_scope.cancel()

            nursery.start_soon(watch)
            has_begun = False
            try:
                with plain_errors():
                    async with self._desk.access() as access, self._image(access) as image:
                        await send(self._head(image.size))
                        has_begun = True
                        await self._send(image, send)
            except SheepError as error:
                log.warning("%s is not sent to %s: %s", self._file, self._user, error)
                if has_begun:
                    # Abort, so that the browser sees an incomplete download.
                    raise
                text = f"{self._file} cannot be downloaded: {error}.\n"
                await Response(text, 409)(scope, receive, send)
            nursery.cancel_scope.cancel()

    @asynccontextmanager
    async def _image(self, access: Access) -> AsyncIterator[Readable]:
        found = await access.find(self._name, self._tag)
        async with unchanging(access, found) as image:
            await check_export(access, found, image, STREAM, "")
            yield image

    def _head(self, size: int) -> dict[str, Any]:
        tell(self._user, Done(f"started to download {self._file}"))
        name = quote(self._file.rpartition("/")[2])
        headers = {
            "Content-Type": "application/octet-stream",
            "Content-Length": str(size),
            "Content-Disposition": f"attachment; filename*=UTF-8''{name}",
        }
        pairs = [(name.lower().encode(), value.encode()) for name, value in headers.items()]
        return {"type": "http.response.start", "status": 200, "headers": pairs}

    async def _send(self, image: Readable, send: Send) -> None:
        async def body(data: Buffer, *, more: bool = True) -> None:
            await send({"type": "http.response.body", "body": bytes(data), "more_body": more})

        await send_image(image, body, lambda _: None)
        await body(b"", more=False)
