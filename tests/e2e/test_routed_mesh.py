"""The hardware guide's routed mesh, run from the page on three hosts in network namespaces."""

import re
import socket
import subprocess
import time
from contextlib import ExitStack
from itertools import combinations, permutations

import pytest

from e2e import partition
from e2e.guest import PATH, REPOSITORY
from e2e.soak import in_soak
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for
from sheepfs.runtime.storage_network import address_in

pytestmark = in_soak

TOOLS = REPOSITORY / ".cache/mesh"
HOSTS = "123"
PAIRS = list(permutations(HOSTS, 2))
LONGEST_GAP_S = 4.0
OSPF_HOLD_S = 5
"""OSPF announces a host's links at most this often."""


def recipe_for(host):
    """Return the page's script, with its first two lines adapted as a reader would."""
    page = (REPOSITORY / "docs/guide/hardware.md").read_text()
    script = re.search(r"```bash\nme=.*?\nports=.*?\n(.*?)```", page, re.DOTALL)[1]
    ports = " ".join(f"[{peer}]=to{peer}" for peer in HOSTS if peer != host)
    return f"me={host}\nports=({ports})\n{script}"


class Mesh:
    """Three hosts with a cable between each two. The port `to2` leads to host 2."""

    def __init__(self, stack):
        self.stack, self.hosts, self.birds = stack, partition.Hosts(HOSTS), {}
        stack.callback(self.hosts.remove)
        self.hosts.make()
        for host in HOSTS:
            self.run(host, "ip link delete eth0")
            # The strictest settings that a host may have had before.
            self.run(host, "cd /proc/sys/net/ipv4; echo 0 >ip_forward; echo 1 >conf/all/rp_filter")
        for one, other in combinations(HOSTS, 2):
            there = self.hosts.network(other).name
            self.run(one, f"ip link add to{other} type veth peer name to{one} netns {there}")

    def run(self, host, script):
        return subprocess.check_output([*self.hosts.enter(host), "sh", "-ec", script], text=True)

    def follow_recipe(self, host):
        """The host gets its own /etc and /run. It has no systemd, so the shell becomes BIRD."""
        prelude = """
            mount -t tmpfs none /etc; mount -t tmpfs none /run
            mkdir -p /etc/network/{interfaces,if-pre-up,if-up}.d /etc/bird /run/{bird,network}
            echo 'source /etc/network/interfaces.d/*' >/etc/network/interfaces
            systemctl() { [ "$*" = "restart bird" ] && exec bird -f; }
        """
        env = {
            "PATH": f"{TOOLS}/sbin:{TOOLS}/usr/sbin:{PATH}",
            "LD_LIBRARY_PATH": ":".join(map(str, TOOLS.glob("usr/lib/*-linux-*"))),
        }
        shell = ["unshare", "--mount", "bash", "-ec", prelude + recipe_for(host)]
        bird = subprocess.Popen([*self.hosts.enter(host), *shell], env=env)
        self.birds[host] = self.stack.enter_context(bird)
        self.stack.callback(bird.kill)

    def call(self, host, function, *arguments):
        """Call a function on a host. A socket that it makes stays there."""
        with partition.on_network(self.hosts.network(host)):
            return function(*arguments)

    def connect(self, source, target):
        with self.call(target, socket.create_server, (f"10.1.0.{target}", 0)) as server:
            server.settimeout(DEADLINE_S)
            near = self.call(source, socket.create_connection, server.getsockname(), DEADLINE_S)
            far, _ = server.accept()
        far.settimeout(DEADLINE_S)
        return self.stack.enter_context(near), self.stack.enter_context(far)

    def route(self, source, target):
        return self.run(source, f"ip route show 10.1.0.{target} proto bird")

    def has_settled(self):
        """Whether the start is so long ago that OSPF announces the next change at once."""
        control = f"/proc/{self.birds['1'].pid}/root/run/bird/bird.ctl"
        table = self.run("1", f"{TOOLS}/usr/sbin/birdc -s {control} show ospf lsadb")
        ages_s = [int(row.split()[4]) for row in table.splitlines() if "10.1.0." in row]
        return min(ages_s) > OSPF_HOLD_S + 1

    def wait_for_direct_routes(self):
        def are_direct():
            assert all(bird.poll() is None for bird in self.birds.values())
            return all(f"dev to{target}" in self.route(source, target) for source, target in PAIRS)

        wait_for(are_direct, DEADLINE_S, "direct routes")


@pytest.fixture
def mesh():
    if reason := partition.missing():
        pytest.skip(reason)
    if not TOOLS.is_dir():
        pytest.skip("needs BIRD and ifupdown, which tools/test -m soak fetches")
    with ExitStack() as stack:
        made = Mesh(stack)
        for host in HOSTS:
            made.follow_recipe(host)
        made.wait_for_direct_routes()
        yield made


def exchange(connections):
    for near, _ in connections:
        near.sendall(b"x")
    for _, far in connections:
        assert far.recv(1) == b"x"


DROP_IN, DROP_OUT = "iptables -w -A INPUT -i {0} -j DROP", "iptables -w -A OUTPUT -o {0} -j DROP"


@pytest.mark.parametrize(
    ("one", "other", "cut", "mend"),
    [
        ("1", "2", "ip link set {0} down", "ip link set {0} up"),
        ("2", "3", f"{DROP_IN}; {DROP_OUT}", "iptables -w -F"),
        ("3", "1", DROP_IN, "iptables -w -F"),
    ],
    ids=["no carrier", "silent", "one way"],
)
def test_all_hosts_reach_each_other_with_one_link_cut(one, other, cut, mend, mesh, record_stall):
    connections = [mesh.connect(*pair) for pair in PAIRS]
    wait_for(mesh.has_settled, DEADLINE_S, "a settled mesh")
    mesh.run(one, cut.format(f"to{other}"))
    began = time.monotonic()
    exchange(connections)
    record_stall("a link of the mesh is cut", time.monotonic() - began, LONGEST_GAP_S)
    (third,) = set(HOSTS) - {one, other}
    assert f"dev to{third}" in mesh.route(other, one)
    connections += [mesh.connect(*pair) for pair in PAIRS]
    for host in HOSTS:
        assert mesh.call(host, address_in, "10.1.0.0/24") == f"10.1.0.{host}"
    mesh.run(one, mend.format(f"to{other}"))
    mesh.wait_for_direct_routes()
    exchange(connections)


def test_a_host_whose_routing_daemon_has_stopped_stays_reachable(mesh):
    mesh.birds["1"].terminate()
    mesh.birds["1"].wait(DEADLINE_S)
    wait_for(lambda: not any(mesh.route(host, "1") for host in HOSTS), DEADLINE_S, "withdrawal")
    exchange([mesh.connect(*pair) for pair in PAIRS])
