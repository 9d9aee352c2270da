"""The default limits of Debian's kernel suffice for a large host, and the benchmarks know them."""

from benchmarks.debian_limits import LOCKED_BYTES, NETWORK, SOCKET_BYTES
from e2e.debian_kernel import run_in_guest
from e2e.soak import in_soak

SETTINGS = NETWORK | {
    "net/core/wmem_max": str(SOCKET_BYTES),
    "net/core/rmem_max": str(SOCKET_BYTES),
    "net/ipv4/tcp_congestion_control": "cubic",
    "fs/aio-max-nr": "65536",
    "vm/max_map_count": "65530",
}
CHECKS = (
    "an_objects_buffer_lies_wholly_in_huge_pages",
    "a_mount_can_lock_its_buffer",
    "the_nodes_of_a_large_host_get_aio_and_io_uring",
)
SCRIPT = f"""
import resource, sys
from e2e import debian_limits

for name, value in {SETTINGS}.items():
    assert debian_limits.setting(name) == value, (name, debian_limits.setting(name))
assert resource.getrlimit(resource.RLIMIT_MEMLOCK)[0] == {LOCKED_BYTES}
for name in sys.argv[1:]:
    getattr(debian_limits, name)()
    print("PASSED", name)
"""


@in_soak
def test_the_defaults_suffice_and_are_those_of_the_benchmarks(tmp_path):
    run_in_guest(tmp_path, SCRIPT, CHECKS)
