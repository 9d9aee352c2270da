"""Verified reads through the lanes of a real mount and a real node, which is killed meanwhile."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from e2e.lone_node import SIZE, START, LoneNode, scribble, verify_cold
from sheepctl.quickstart.processes import wait_for


def are_verified(directory, has_io_uring=True, secure=False):
    cluster, mount = LoneNode(directory / "cluster", 1, secure=secure), directory / "mnt"
    cluster.has_io_uring = has_io_uring
    folders = str(Path(__file__).with_name("far_nodes")), os.environ.get("PYTHONPATH")
    cluster.env["PYTHONPATH"] = os.pathsep.join(filter(None, folders))
    try:
        cluster.start()
        cluster.sheepctl("vdi", "create", "vm", str(START + SIZE), "--copies", "1")
        cluster.mount(mount)
        with open(os.open(mount / "vm.raw", os.O_RDWR | os.O_DIRECT), "r+b", 0) as file:
            model = scribble(file.fileno())

            def uses_lanes():
                verify_cold(file.fileno(), model, cluster.node_directory(1))
                processes = [cluster.mounts[mount], cluster.nodes[1]][: 1 + has_io_uring]
                return all("read lane is in use" in each.log.read_text() for each in processes)

            wait_for(uses_lanes, 120, "reads in the lanes")
            with ThreadPoolExecutor(1) as pool:
                rounds = [pool.submit(uses_lanes) for _ in range(6)]
                rounds[1].result()
                cluster.nodes[1].kill()
                cluster.start()
                assert all(each.result() for each in rounds)
    finally:
        for process in cluster.processes()[1:]:
            print(process.last_words(30))
        cluster.destroy()
