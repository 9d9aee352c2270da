"""The console's pages over HTTP.

Always holds:
- Without a login, only the login form is shown, and nothing about the cluster.
- A change needs a login that may write, and that login's CSRF token.
- Unauthenticated requests are cheap: limited in size and time, and parsed only once complete.
- A browser that already has a page gets it again only if something has changed.
- Pages run only the console's own script, and cannot be framed.
"""

from __future__ import annotations

import hashlib
import logging
import re
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import quote

import trio
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send
from starlette.websockets import WebSocketClose

from console import charts, history_views, pages
from console.backup_pages import BackupPages
from console.cached_views import WAIT_S, CachedView
from console.changes import (
    ASKED_FIRST,
    OF_ALL,
    OF_DISKS,
    OF_FINDINGS,
    OF_HOSTS,
    OF_NODES,
    Desk,
    Done,
    Form,
    Later,
    chosen_change,
    chosen_snapshot,
    explain,
    find_disk,
    number_in,
    tell,
)
from console.disk_copies import shares_of
from console.forms import MOST_FIELDS, demand_right, demand_writer, is_own, read_form
from console.jobs import Jobs
from console.logins import Login, Logins, RefusedError
from console.outlook import Outlook
from console.pictures import Pictures
from console.several_disks import change_several
from console.transfers import Transfers
from console.uploads import Uploads
from sheepfs.admin.base import audit
from sheepfs.admin.disks.steps import say_cold_policy
from sheepfs.admin.health.history.charts import pace
from sheepfs.admin.health.report.cluster_parts import add_cluster
from sheepfs.admin.health.report.document import BugReport
from sheepfs.core.curves import HOUR, SPANS, Span
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.runtime.feedback import SHOW_NOTE

log = logging.getLogger(__name__)

MOST_REQUESTS = 100
"""Requests of logged-in users processed at a time."""
CHANGE_S = 50.0
SHOWN_EVENTS = 12
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self';"
    " img-src 'self'; connect-src 'self'; form-action 'self'; frame-ancestors 'none';"
    " base-uri 'none'",
    "X-Frame-Options": "DENY",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}
Answer = Callable[[Request, Login], Awaitable[Response]]


class Web:
    """Answers browsers.

    Args:
        is_secure: they come by HTTPS.
    """

    def __init__(
        self,
        outlook: Outlook,
        desk: Desk,
        logins: Logins,
        works: Jobs,
        uploads: Uploads,
        *,
        is_secure: bool,
    ) -> None:
        self._outlook = outlook
        self._desk = desk
        self._logins = logins
        self._jobs = works
        self._uploads = uploads
        self._transfers = Transfers(desk, works, uploads)
        self._backups = BackupPages(outlook, desk, self._page, self._change)
        self._cookie = "__Host-sheepfs-console" if is_secure else "sheepfs-console"
        self._is_secure = is_secure
        self._pictures = Pictures()
        self._started_at = time.time()
        self._reporting = trio.Lock()
        self._slots = trio.CapacityLimiter(MOST_REQUESTS)

    def application(self) -> ASGIApp:
        """Return the console as an ASGI application."""
        missing = {404: self._nothing, 405: self._nothing}
        return self._guarded(Starlette(routes=self._routes(), exception_handlers=missing))

    def _routes(self) -> list[Route]:
        known, news, see = self._for_users, self._if_news, self._outlook
        overview = news(self._overview, see.state, see.traffic, see.events, see.curves, see.backups)
        of_disk = (see.state, see.traffic, see.disks, see.backups, see.last_backups)
        disk = self._measuring(news(self._disk, *of_disk, see.cold.disks, see.cold.names))
        of_list = (see.traffic, see.disks, see.last_backups, see.backups)
        disks = self._measuring(news(self._disks, *of_list))
        backups = news(self._backups.summary, see.backups, see.disks, see.last_backups)
        schedule = news(self._backups.schedule, see.backups)
        hosts = news(self._hosts, see.state, see.hosts, see.cold.pools)
        host = news(self._host, see.state, see.hosts)
        return [
            Route("/static/{name}", self._static),
            Route("/login", self._show_login, methods=["GET"]),
            Route("/login", self._log_in, methods=["POST"]),
            Route("/logout", known(self._log_out), methods=["POST"]),
            Route("/", known(overview), methods=["GET"]),
            Route("/disks", known(disks), methods=["GET"]),
            Route("/disks", known(partial(self._change_all, "create")), methods=["POST"]),
            Route("/disks/several", known(disks), methods=["GET"]),
            Route("/disks/several", known(self._change_several), methods=["POST"]),
            Route("/disks/{vdi:int}", known(disk), methods=["GET"]),
            Route("/disks/{vdi:int}", known(self._change_disk), methods=["POST"]),
            Route("/disks/{vdi:int}/confirm", known(self._confirm), methods=["GET"]),
            Route("/disks/{vdi:int}/raw", known(self._download), methods=["GET"]),
            Route("/uploads", known(self._transfers.begin), methods=["POST"]),
            Route("/uploads/{number:int}", known(self._transfers.feed), methods=["PUT"]),
            Route("/works", known(self._stop_job), methods=["POST"]),
            Route("/jobs", known(news(self._job_list)), methods=["GET"]),
            Route("/jobs/dismiss", known(self._dismiss_job), methods=["POST"]),
            Route("/backups", known(backups), methods=["GET"]),
            Route("/backups", known(partial(self._change_all, "schedule")), methods=["POST"]),
            Route("/schedules/{name}", known(schedule), methods=["GET"]),
            Route("/schedules/{name}", known(self._backups.change_schedule), methods=["POST"]),
            Route("/targets/{name}", known(self._backups.target), methods=["GET"]),
            Route("/targets/{name}", known(self._backups.restore), methods=["POST"]),
            Route("/vms", known(self._backups.vms), methods=["GET"]),
            Route("/alerts", known(news(self._backups.alerts, see.backups)), methods=["GET"]),
            Route("/alerts", known(self._change_mute), methods=["POST"]),
            Route("/hosts", known(hosts), methods=["GET"]),
            Route("/hosts/{host}", known(host), methods=["GET"]),
            Route("/hosts/{host}", known(self._change_host), methods=["POST"]),
            Route("/drives/{node:int}", known(news(self._drive, see.state)), methods=["GET"]),
            Route("/report", known(self._report), methods=["GET"]),
            Route("/trash", known(news(self._trash, see.disks)), methods=["GET"]),
            Route("/trash", known(partial(self._change_all, "restore")), methods=["POST"]),
        ]

    def _guarded(self, app: ASGIApp) -> ASGIApp:
        """Add the security headers to every response."""

        async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
            if scope["type"] != "http":
                await (WebSocketClose() if scope["type"] == "websocket" else app)(
                    scope, receive, send
                )
                return

            async def send_with_headers(message: Any) -> None:
                if message["type"] == "http.response.start":
                    there = {name for name, _ in message["headers"]}
                    more = [(n.lower().encode(), v.encode()) for n, v in HEADERS.items()]
                    message["headers"] += [each for each in more if each[0] not in there]
                await send(message)

            with suppress(ClientDisconnect):
                await app(scope, receive, send_with_headers)

        return guarded

    # -- who asks -----------------------------------------------------------------------------

    def _for_users(self, answer: Answer) -> Callable[[Request], Awaitable[Response]]:
        """Require a login; redirect everyone else to the login form."""

        async def endpoint(request: Request) -> Response:
            login = self._logins.find(request.cookies.get(self._cookie, ""))
            if login is None:
                return RedirectResponse("/login", 303)
            # Only users take slots, so that slow strangers cannot lock them out.
            try:
                self._slots.acquire_on_behalf_of_nowait(request)
            except trio.WouldBlock:
                return Response("Too many requests: try again.", 503)
            try:
                return await answer(request, login)
            finally:
                self._slots.release_on_behalf_of(request)

        return endpoint

    def _if_news(self, answer: Answer, *views: CachedView[Any]) -> Answer:
        """Add an ETag to a page, and respond with 304 if it would not change.

        Args:
            views: the views that it shows, besides the cluster's health.
        """

        async def answer_if_news(request: Request, login: Login) -> Response:
            state = self._outlook.state.peek()
            in_use = list(views)
            if request.path_params.keys() & {"vdi", "node"}:
                in_use += self._outlook.history_views.started(_subject(request))
            for view in in_use:
                view.peek()
            is_well = state and state.health.verdict == "ok"
            waiting = tuple(self._uploads.waiting(login.name))
            marks = (
                *(is_well, self._outlook.state.problem, self._jobs.mark, waiting),
                *(view.mark for view in in_use),
            )
            shown = (str(request.url), login.token, self._started_at, marks)
            tag = f'"{hashlib.sha256(repr(shown).encode()).hexdigest()[:24]}"'
            if request.headers.get("if-none-match") == tag:
                return Response(status_code=304)
            response = await answer(request, login)
            response.headers["ETag"] = tag
            return response

        return answer_if_news

    def _measuring(self, answer: Answer) -> Answer:
        """Keep the figures of disks fresh, also while their page is answered with 304."""

        async def measuring(request: Request, login: Login) -> Response:
            self._outlook.want_sizes()
            if "vdi" in request.path_params:
                self._outlook.cold.want(request.path_params["vdi"])
            return await answer(request, login)

        return measuring

    async def _static(self, request: Request) -> Response:
        found = self._pictures.file(request.path_params["name"])
        if found is None:
            return await self._nothing(request, None)
        lasting = {"Cache-Control": "private, max-age=31536000, immutable"}
        return Response(found.content, 200, lasting, found.media_type)

    async def _nothing(self, request: Request, _: Any) -> Response:
        return Response("There is no such page.", 404)

    async def _show_login(self, request: Request) -> Response:
        return self._login_page()

    def _login_page(self, error: str = "", name: str = "") -> Response:
        page = self._pictures.draw("login.html", error=error, name=name)
        return Response(page, 403 if error else 200, media_type="text/html")

    async def _log_in(self, request: Request) -> Response:
        form: Form = {}
        try:
            form = await read_form(request)
            sender = request.client.host if request.client else ""
            name = form.get("name", "").strip()
            ident = await self._logins.log_in(name, form.get("password", ""), sender)
        except (RefusedError, UsageError) as error:
            return self._login_page(str(error), form.get("name", ""))
        log.info("%s logged in", name)
        response = RedirectResponse("/", 303)
        response.set_cookie(
            self._cookie, ident, path="/", secure=self._is_secure, httponly=True, samesite="strict"
        )
        return response

    async def _log_out(self, request: Request, login: Login) -> Response:
        try:
            form = await read_form(request)
        except UsageError as error:
            return Response(f"You are still logged in: {error}.", 422)
        if is_own(form.get("token", ""), login):
            self._logins.log_out(request.cookies[self._cookie])
        response = RedirectResponse("/login", 303)
        response.delete_cookie(self._cookie, secure=self._is_secure, httponly=True)
        return response

    # -- what is shown ------------------------------------------------------------------------

    async def _page(
        self, request: Request, template: str, login: Login, status: int = 200, **seen: Any
    ) -> Response:
        state = await self._outlook.state.get()
        views = (self._outlook.state, *seen.pop("views", ()))
        notices: list[str] = []
        if "x-refresh" not in request.headers:
            # A background refresh, perhaps of another tab, must not consume the notices.
            notices, login.notices = login.notices, []
        page = self._pictures.draw(
            template,
            login=login,
            notices=notices,
            state=state,
            cluster=self._outlook.name,
            jobs=self._jobs.on_every_page(),
            all_jobs=self._jobs.shown(),
            waiting=self._uploads.waiting(login.name),
            problems=[view.problem for view in views if view.problem],
            old_since=min((at for view in views if (at := view.old_since)), default=None),
            **{"error": "", **seen, "form": defaultdict(str, seen.get("form", {}))},
        )
        return Response(page, status, media_type="text/html")

    async def _overview(self, request: Request, login: Login, **more: Any) -> Response:
        state = await self._outlook.state.get()
        traffic = self._outlook.traffic.peek()
        events = await self._outlook.events.get()
        rows = traffic["vdis"] if traffic else []
        span = _span(request)
        curves = await self._outlook.curves.get()
        backups = await self._outlook.backups.get()
        findings = state.health.findings if state else ()
        busy = [(row, load) for row in rows if (load := pages.load_of(row)).requests >= 0.5]
        return await self._page(
            request,
            "overview.html",
            login,
            views=(self._outlook.events, self._outlook.backups),
            backups=backups,
            headline=pages.headline(state.health.verdict, backups, findings) if state else None,
            findings=pages.finding_groups(findings),
            recovery=pages.recovery_of(state) if state else None,
            load=pages.whole_load([pages.load_of(row) for row in rows]) if traffic else None,
            busy=busy[:5],
            events=(events or ())[:SHOWN_EVENTS],
            spans=SPANS,
            span=span,
            charts=charts.draw(curves, span) if curves else (),
            pace=pace(curves) if curves else None,
            **more,
        )

    async def _disks(self, request: Request, login: Login, **more: Any) -> Response:
        disks = await self._outlook.disks.get()
        query = request.query_params
        folder, search = query.get("in", "").strip("/"), query.get("q", "")[:200]
        page = pages.page_number(query)
        offsite = self._outlook.backups.peek()
        return await self._page(
            request,
            "disks.html",
            login,
            views=(self._outlook.disks,),
            listed=disks.listed if disks else 0,
            targets=offsite.targets if offsite else (),
            folder=folder,
            search=search,
            quotas=[each for each in disks.quotas if each.concerns(folder)] if disks else (),
            listing=pages.listing(disks, folder, search, page) if disks else None,
            loads=pages.loads(self._outlook.traffic.peek()),
            snapshots=pages.snapshot_counts(disks) if disks else {},
            backups=await self._outlook.last_backups.get() or {},
            **more,
        )

    async def _disk(self, request: Request, login: Login, **more: Any) -> Response:
        vdi: int = request.path_params["vdi"]
        disks = await self._outlook.disks.get()
        disk = next((one for one in disks.vdis if one["id"] == vdi), None) if disks else None
        is_known = self._outlook.disks.is_current
        backups = await self._outlook.last_backups.get() or {}
        offsite = await self._outlook.backups.get()
        state = await self._outlook.state.get()  # Its map tells whether there is a cold pool.
        cold, cold_pools = await self._outlook.cold.of_disk(vdi) if disk else (None, ())
        cluster_map, drives = self._outlook.told[0], state.drives if state else {}
        return await self._page(
            request,
            "disk.html",
            login,
            **{"status": 404 if is_known and not disk else 200, **more},
            views=(self._outlook.disks,),
            disk=disk,
            is_known=is_known,
            now=time.time(),
            backups=backups.get(vdi, ()),
            targets=offsite.targets if offsite else (),
            cold=cold,
            cold_policy=say_cold_policy(cold.policy) if cold else "",
            cold_pools=cold_pools,
            snapshots=pages.snapshots_of(disks, vdi) if disks else (),
            family=pages.family(disks, vdi) if disks and disk else (),
            load=pages.loads(self._outlook.traffic.peek()).get(vdi),
            listed=disks.listed if disks else 0,
            past=await self._past(request) if disk else None,
            shares=shares_of(disk["layer"], disk["size"], cluster_map, drives) if disk else (),
        )

    async def _drive(self, request: Request, login: Login) -> Response:
        state = await self._outlook.state.get()
        rows = {row["node"]: row for row in state.nodes} if state else {}
        node = rows.get(request.path_params["node"])
        past = await self._past(request) if node else None
        status = 404 if state and not node else 200
        return await self._page(request, "drive.html", login, status, node=node, past=past)

    async def _past(self, request: Request) -> dict[str, Any]:
        """Return what history_parts.html shows. A history that is slow comes with a refresh."""
        subject, history, drawn = _subject(request), None, []
        view = self._outlook.history_views.of(subject)
        with trio.move_on_after(WAIT_S):
            history = await view.get()
        if history:
            waits = [(episode.start, episode.end) for episode in history.episodes]
            drawn = charts.draw_load(history.points, history.span, history.until, waits)
        return {
            "spans": history_views.SPANS,
            "span": subject.span,
            "history": history,
            "charts": drawn,
            "problem": view.problem,
        }

    async def _report(self, request: Request, login: Login) -> Response:
        """Send the cluster's part of a bug report. A host's logs are only for its root."""
        try:
            demand_writer(login)
        except UsageError as error:
            return Response(_sentence(str(error)), 403, media_type="text/plain")
        if self._reporting.locked():
            busy = "A report is being gathered, which can take two minutes. Try again afterwards."
            return Response(busy, 429, media_type="text/plain")
        async with self._reporting:
            report = BugReport()
            await add_cluster(report, self._desk.client)
            text = await trio.to_thread.run_sync(report.text)
        tell(login.name, Done("downloaded a report"))
        saved = {"Content-Disposition": f'attachment; filename="{quote(report.file_name)}"'}
        return Response(text, 200, saved, "text/plain")

    async def _confirm(self, request: Request, login: Login) -> Response:
        """Say what a change of a snapshot loses. Only the page's form makes the change."""
        vdi: int = request.path_params["vdi"]
        query = request.query_params
        disks = await self._outlook.disks.get()
        disk = next((one for one in disks.vdis if one["id"] == vdi), None) if disks else None
        if disks is None or disk is None:
            return await self._disk(request, login)
        try:
            demand_writer(login)
            if query.get("what") not in ASKED_FIRST:
                raise UsageError("the console does not know how to do that")
            snapshot = chosen_snapshot(pages.snapshots_of(disks, vdi), query)
        except SheepError as error:
            return await self._disk(request, login, status=422, error=_sentence(str(error)))
        shown = {"what": query["what"], "disk": disk, "snapshot": snapshot}
        views = (self._outlook.disks,)
        return await self._page(request, "confirm.html", login, 200, views=views, **shown)

    async def _job_list(self, request: Request, login: Login, **more: Any) -> Response:
        return await self._page(request, "jobs.html", login, **more)

    async def _hosts(self, request: Request, login: Login) -> Response:
        state, hosts = await self._outlook.state.get(), await self._outlook.hosts.get()
        return await self._page(
            request,
            "hosts.html",
            login,
            views=(self._outlook.hosts,),
            drives=state.drives if state else {},
            zones=pages.zones(state, hosts) if state and hosts else None,
            scrubbing=hosts.scrubbing if hosts else {},
            cold_pools=await self._outlook.cold.all_pools(),
        )

    async def _host(self, request: Request, login: Login, **more: Any) -> Response:
        state, hosts = await self._outlook.state.get(), await self._outlook.hosts.get()
        name = request.path_params["host"]
        told = self._outlook.told
        care = pages.host_care(state, hosts, *told, name) if state and hosts else None
        return await self._page(
            request,
            "host.html",
            login,
            **{"status": 200 if care or hosts is None else 404, **more},
            views=(self._outlook.hosts,),
            drives=state.drives if state else {},
            care=care,
            is_known=hosts is not None,
        )

    async def _trash(self, request: Request, login: Login, **more: Any) -> Response:
        disks = await self._outlook.disks.get()
        trash = sorted(disks.trash, key=lambda item: -item["deleted"]) if disks else None
        return await self._page(
            request, "trash.html", login, views=(self._outlook.disks,), trash=trash, **more
        )

    # -- what is changed ----------------------------------------------------------------------

    async def _change_all(self, what: str, request: Request, login: Login) -> Response:
        again = {"create": self._disks, "restore": self._trash}.get(what, self._backups.summary)
        return await self._change(request, login, partial(OF_ALL[what], self._desk), again)

    async def _change_disk(self, request: Request, login: Login) -> Response:
        async def change(form: Form) -> Done | Later:
            disk = await find_disk(self._desk.session, request.path_params["vdi"])
            return await chosen_change(OF_DISKS, form)(self._desk, disk, form)

        return await self._change(request, login, change, self._disk)

    async def _change_several(self, request: Request, login: Login) -> Response:
        change = partial(change_several, self._desk, login.name)
        then = f"/disks?{request.url.query}"
        most_fields = MOST_FIELDS + pages.PAGE
        return await self._change(request, login, change, self._disks, then, most_fields)

    async def _change_host(self, request: Request, login: Login) -> Response:
        async def change(form: Form) -> Done:
            if of_host := OF_HOSTS.get(form.get("what", "")):
                return await of_host(self._desk, request.path_params["host"])
            return await chosen_change(OF_NODES, form)(self._desk, number_in(form, "node"))

        return await self._change(request, login, change, self._host)

    async def _change_mute(self, request: Request, login: Login) -> Response:
        async def change(form: Form) -> Done:
            return await chosen_change(OF_FINDINGS, form)(self._desk, form)

        then = _page_before(request)
        return await self._change(request, login, change, self._backups.alerts, then)

    async def _download(self, request: Request, login: Login) -> Response:
        try:
            return await self._transfers.download(request, login)
        except SheepError as error:
            return await self._disk(request, login, status=422, error=_sentence(str(error)))

    async def _stop_job(self, request: Request, login: Login) -> Response:
        async def stop(form: Form) -> Done:
            return self._jobs.stop(number_in(form, "work"))

        return await self._change(request, login, stop, self._job_list, _page_before(request))

    async def _dismiss_job(self, request: Request, login: Login) -> Response:
        async def dismiss(form: Form) -> None:
            # No notice: it would take the place of what the user wants out of the way.
            if form.get("job") == "all":
                tell(login.name, self._jobs.dismiss_all())
            elif done := self._jobs.dismiss(number_in(form, "job")):
                tell(login.name, done)

        return await self._change(request, login, dismiss, self._job_list, _page_before(request))

    async def _change(
        self,
        request: Request,
        login: Login,
        change: Callable[[Form], Awaitable[Done | Later | None]],
        again: Callable[..., Awaitable[Response]],
        then: str = "",
        most_fields: int = MOST_FIELDS,
    ) -> Response:
        """Apply a form's change; on failure, show the form `again` with the error.

        Args:
            then: where to redirect if there is no disk to show; empty: the request's path.
        """
        form: Form = {}
        notes: list[str] = []
        outer = SHOW_NOTE.set(notes.append)
        try:
            form = await read_form(request, most_fields)
            demand_right(form.get("token", ""), login)
            # `tell` records every change of the console, in its own words.
            with trio.fail_after(CHANGE_S), audit.acting_for(None):
                done = await change(form)
            if isinstance(done, Later):
                self._jobs.start(login.name, done)
        except Exception as raised:
            error = _sentence(explain(raised))
            self._outlook.changed()
            return await again(request, login, status=422, error=error, form=form)
        finally:
            SHOW_NOTE.reset(outer)
        self._outlook.changed()
        if isinstance(done, Done):
            tell(login.name, done)
            login.notices.append(f"You {done.text}.")
            then = done.path or then
        login.notices += (f"Note: {note}." for note in notes)
        path = f"/disks/{done.vdi}" if done and done.vdi else then or request.url.path
        return RedirectResponse(path, 303)


def _sentence(text: str) -> str:
    """Return an error as a sentence. It may begin with a name, so its case must not change."""
    return f"Error: {text}."


def _page_before(request: Request) -> str:
    """Return the console's page that sent a form; the overview if that is unknown."""
    found = re.fullmatch(
        r"https?://[^/]+"
        r"((?:/(?:disks|backups|schedules|targets|vms|hosts|drives|alerts|trash)[^?]*|/jobs|/)(?:\?.*)?)",
        request.headers.get("referer", ""),
    )
    return found[1] if found else "/"


def _subject(request: Request) -> history_views.Subject:
    """Return the history that the page of a disk or a drive asks for."""
    is_drive = "node" in request.path_params
    number = request.path_params["node" if is_drive else "vdi"]
    return history_views.Subject(number, is_drive, _span(request, history_views.SPANS))


def _span(request: Request, offered: Sequence[Span] = SPANS) -> Span:
    """Return the time span requested for the charts."""
    wanted = request.query_params.get("last")
    return next((span for span in offered if span.name == wanted), HOUR)
