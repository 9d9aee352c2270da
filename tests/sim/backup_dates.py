"""Backup targets in real directories, on the simulation's clock."""

import os
import time
from contextlib import contextmanager
from unittest.mock import patch

from sheepfs.admin.backup.targets.directory import DirectoryStore


@contextmanager
def simulated_dates():
    """With real dates, a target's clock would disagree with the hosts', and stop all pruning."""
    real_put = DirectoryStore.put

    def put(store, name, data):
        real_put(store, name, data)
        os.utime(os.path.join(store.url, name), (time.time(), time.time()))

    with patch.object(DirectoryStore, "put", put):
        yield
