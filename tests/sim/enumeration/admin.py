"""sheepctl in the simulated world, and an operator who types what it suggests."""

from __future__ import annotations

import importlib
import io
import json
import re
from contextlib import contextmanager, nullcontext, redirect_stderr, redirect_stdout
from copy import copy
from functools import cache

import pytest
import trio

from sheepctl.commandline.parser import build_parser, parse
from sheepfs.admin.base import session
from sheepfs.cluster import connecting
from sheepfs.core.errors import SheepError
from sheepfs.net.transport import TCP
from sheepfs.runtime.tasks import plain_errors
from sim.machine import HOST
from sim.world import CLUSTER, World

PATIENCE_S = 60.0
_SUGGESTED = re.compile(
    r"sheepctl ((?:cluster (?:check|damage|recovery?)|node remove|scrub \w+|vdi check"
    r"|metadata re(?:lease|sume))\b(?: (?:--keep \w+|--[a-z-]+|\d+\b|VDI|NODE))*)"
)
"""Only commands that act on the cluster alone: others would act on the real host."""


@cache
def _parsed(line: str):
    words = ["--etcd", "etcd", "--cluster", CLUSTER, *line.split()]
    return parse(build_parser(words), words)


class Admin:
    def __init__(self, world: World) -> None:
        self.world = world
        self.host = world.network.host("admin")
        self.has_accepted = False
        """The operator has been told that data may be old, and has accepted that."""

    @contextmanager
    def installed(self):
        """Have commands use the simulated etcd and network."""
        HOST.set(self.host)
        with pytest.MonkeyPatch.context() as patch:
            for module in (session, connecting):
                patch.setattr(module, "Etcd", lambda _: nullcontext(self.etcd()))
            patch.setattr(TCP, "connect", self.host.connect)
            for name in ("cluster_damage", "cluster_recover"):
                patch.setattr(f"sheepctl.commands.{name}.go_first_without_memory", lambda: None)
            yield

    def session(self):
        return session.open_session(_parsed("cluster status"))

    def etcd(self):
        return self.world.etcd_client(self.host)

    async def run(self, line: str, patience_s: float = PATIENCE_S) -> tuple[int, str]:
        """Return a command's exit code and output. It is confirmed, and interrupted if it hangs."""
        arguments, output, code = copy(_parsed(line)), io.StringIO(), 130
        arguments.yes = True
        module = importlib.import_module(f"sheepctl.commands.{arguments.module}")
        with redirect_stdout(output), redirect_stderr(output), trio.move_on_after(patience_s):
            try:
                with plain_errors():
                    code = await getattr(module, arguments.function)(arguments)
            except SheepError as error:
                print(error)
                code = 1
        if not arguments.json:
            self.world.history.say("admin", f"sheepctl {line}: {code}\n{output.getvalue()}".strip())
        is_warned = "--accept-loss" in line and "May be old" in output.getvalue()
        self.has_accepted |= is_warned or "--accept-outdated" in line
        return code, output.getvalue()

    async def must(self, line: str) -> None:
        code, output = await self.run(line)
        assert code == 0, f"sheepctl {line} ends with {code}: {output}"

    async def complaints(self) -> str:
        """Return health's reasons and advice; nothing if it is ok, and no data moves."""
        health = json.loads((await self.run("cluster status --json"))[1])
        text = "; ".join([*health["reasons"], *health["activity"], *health["advice"]])
        self.world.history.say("admin", f"health: {health['verdict']}: {text}")
        return "" if health["verdict"] == "ok" and not health["activity"] else text

    async def wait_ok(self, seconds: float) -> str:
        """Return the complaints that are left after some time."""
        end, pause_s = trio.current_time() + seconds, 0.5
        while (complaints := await self.complaints()) and trio.current_time() < end:
            await trio.sleep_until(min(end, trio.current_time() + pause_s))
            pause_s *= 2
        return complaints

    async def scrub(self) -> None:
        """Have all nodes check everything, and wait for the end."""
        began = trio.current_time()
        await self.run("scrub start")
        for pause_s in (0.5, 1, 2, 4, 8):
            await trio.sleep(pause_s)
            async with self.session() as opened:
                statuses = (await opened.statuses(await opened.cluster_map())).values()
            passes = [s["scrub"]["passes"] for s in statuses if not isinstance(s, str)]
            ages = [one["finished_s_ago"] for each in passes for one in each.values()]
            if all(age is not None and age <= trio.current_time() - began for age in ages):
                return

    async def follow(self, text: str, disks: list[str]) -> str:
        """Run the commands that a text suggests, and those that they suggest; return all output."""
        done = set()
        if down := re.search(r"node (\d+) at \S+ is down", text):
            text = text.replace("NODE", down[1])
        while left := [line for line in _SUGGESTED.findall(text) if line not in done]:
            done.add(left[0])
            for line in dict.fromkeys(left[0].replace("VDI", disk) for disk in disks or ["VDI"]):
                _, output = await self.run(line, 20)
                text += "\n" + output.replace("add --accept-loss", f"sheepctl {line} --accept-loss")
        return text
