"""Where tests mount what cannot lie in `tmp_path`, so that the supervisor finds it."""

import os
from pathlib import Path

SCRATCH = Path(os.environ.get("SHEEPFS_TEST_SCRATCH", "/var/tmp"))
"""Other users can enter it, and overlays can lie in it: /tmp may be an overlay itself."""
