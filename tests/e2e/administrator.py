"""An administrator of booted hosts, who does only what the commands print."""

import json
import re

from e2e.power_cycles import PATIENCE_S
from e2e.three_hosts import typed
from sheepctl.quickstart.processes import wait_for

STATUS = "sheepctl metadata status"
MOST_STEPS = 12


def refused(system, command):
    return typed(system, f"! {command} </dev/null")


def wait_until(system, command):
    line = f"if {{ {command}; }} >/dev/null 2>&1; then echo yes; fi"
    wait_for(lambda: system.type(line), PATIENCE_S, f"{system.name}: {command}")


def obey(system, command):
    """Run a command, and add each flag that it asks for."""
    while True:
        said = typed(system, f"{command} </dev/null || echo FAILED")
        if not said.rstrip().endswith("FAILED"):
            return said
        flag = re.search(r"add (--yes|--accept-loss)", said)
        assert flag, said
        assert flag[1] not in command, said
        command += f" {flag[1]}"


def follow_advice(systems, asked):
    """Do as `metadata status` says on one host, until it is content. Returns the commands."""
    by_name = {"this host": asked}
    for system in systems:
        by_name |= {system.name: system, system.name.replace("host", "10.0.0."): system}
    commands = []
    for _ in range(MOST_STEPS):
        typed(asked, f"{STATUS} || true")
        advice = json.loads(asked.type(f"{STATUS} --json 2>/dev/null || true"))["next"]
        if advice is None:
            return commands
        commands.append(advice["command"])
        why = "\n".join(advice["why"])
        for stop in re.findall(r"run on each host: (systemctl stop .*)", why):
            for system in systems:
                typed(system, stop)
        for host in map(by_name.get, advice["hosts"]):
            said = obey(host, advice["command"])
            for join in re.findall(r"(?m)^sheepctl join \S+$", said):
                for other in (system for system in systems if system is not host):
                    obey(other, join)
        for start in re.findall(r"run on the other hosts: (.*)", why):
            for other in set(systems).difference(map(by_name.get, advice["hosts"])):
                typed(other, f"set +e; journalctl -u etcd -n 5; {start}")
        wait_until(asked, "sheepctl node list")
    raise AssertionError(f"the advice does not end: {commands}")
