"""The pages of backups, schedules, targets and alerts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import trio
from starlette.requests import Request
from starlette.responses import Response

from console import pages
from console.cached_views import WAIT_S
from console.changes import Desk, Done, Form, Later, chosen_change, restore_point, restore_vm
from console.logins import Login
from console.outlook import Outlook
from console.schedule_changes import OF_SCHEDULES
from console.schedule_form import form_of
from sheepfs.admin.backup.schedules import manage
from sheepfs.admin.backup.state.vm_labels import repeated

Respond = Callable[..., Awaitable[Response]]


class BackupPages:
    """Answers users who have logged in.

    Args:
        page: draws a template within the frame that all pages share.
        change: checks the user's rights, and then applies a form.
    """

    def __init__(self, outlook: Outlook, desk: Desk, page: Respond, change: Respond) -> None:
        self._outlook = outlook
        self._desk = desk
        self._page = page
        self._change = change

    async def summary(self, request: Request, login: Login, **more: Any) -> Response:
        """Show all schedules and targets."""
        see = self._outlook
        backups, disks = await see.backups.get(), await see.disks.get()
        last = await see.last_backups.get() or {}
        uses = pages.target_uses(backups.targets, disks, last) if backups and disks else ()
        return await self._page(
            request,
            "backups.html",
            login,
            views=(see.backups,),
            backups=backups,
            targets=uses,
            values={"zone": manage.host_zone(), "daily": "7", "weekly": "4"},
            **more,
        )

    async def alerts(self, request: Request, login: Login, **more: Any) -> Response:
        """Show the open alerts, and who receives them."""
        view = self._outlook.backups
        backups = await view.get()
        return await self._page(
            request, "alerts.html", login, views=(view,), backups=backups, **more
        )

    async def schedule(self, request: Request, login: Login, **more: Any) -> Response:
        """Show one schedule."""
        view, name = self._outlook.backups, request.path_params["name"]
        backups = await view.get()
        schedules = backups.schedules if backups else ()
        found = next((one for one in schedules if one["name"] == name), None)
        return await self._page(
            request,
            "schedule.html",
            login,
            **{"status": 404 if view.is_current and not found else 200, **more},
            views=(view,),
            backups=backups,
            schedule=found,
            is_known=view.is_current,
            values=form_of(found) if found else {},
        )

    async def change_schedule(self, request: Request, login: Login) -> Response:
        """Edit, pause, resume, run or delete a schedule."""

        async def change(form: Form) -> Done | Later:
            found = await manage.get(self._desk.client, request.path_params["name"])
            return await chosen_change(OF_SCHEDULES, form)(self._desk, found, form)

        return await self._change(request, login, change, self.schedule)

    async def vms(self, request: Request, login: Login) -> Response:
        """Show each VM with its last complete backup."""
        view, vms = self._outlook.vms, None
        with trio.move_on_after(2 * WAIT_S):  # The answers of slow hosts come with a refresh.
            vms = await view.get()
        ambiguous = repeated(vm.name for vm in vms or ())
        return await self._page(
            request, "vms.html", login, vms=vms, ambiguous=ambiguous, problem=view.problem
        )

    async def target(self, request: Request, login: Login, **more: Any) -> Response:
        """List a target's backups, also those of deleted disks and of other clusters."""
        see, name, query = self._outlook, request.path_params["name"], request.query_params
        backups, disks = await see.backups.get(), await see.disks.get()
        await see.last_backups.get()
        target = (
            next((one for one in backups.targets if one.name == name), None) if backups else None
        )
        contents, problem = None, ""
        if target:
            view = see.targets.of(target, see.last_backups.mark)
            with trio.move_on_after(2 * WAIT_S):  # A slow target's list comes with a refresh.
                contents = await view.get()
            problem = view.problem
        cluster = see.session.config.cluster
        names = {f"{cluster}/{vdi['id']}": vdi["name"] for vdi in disks.vdis} if disks else {}
        stored, search = contents.backups if contents else (), query.get("q", "")[:200]
        vms = contents.vms if contents else ()
        return await self._page(
            request,
            "target.html",
            login,
            **{"status": 404 if backups and not target else 200, **more},
            views=(see.backups,),
            backups=backups,
            target=target,
            contents=contents,
            problem=problem,
            names=names,
            search=search,
            vms=[vm for vm in vms if search.strip().casefold() in vm.name.casefold()],
            ambiguous=repeated(vm.name for vm in vms),
            chosen_vm=next((vm for vm in vms if (vm.uuid or vm.name) == query.get("vm")), None),
            listing=pages.backup_listing(stored, names, search, pages.page_number(query)),
            chosen=next((one for one in stored if one.id == query.get("point")), None),
        )

    async def restore(self, request: Request, login: Login) -> Response:
        """Restore any backup of a target as a new disk, or as a whole VM."""

        async def change(form: Form) -> Later:
            target, point = request.path_params["name"], form.get("point", "")
            if "vm" in form:
                return await restore_vm(self._desk, target, form)
            return await restore_point(self._desk, target, point, form)

        return await self._change(request, login, change, self.target)
