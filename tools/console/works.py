"""The former name of `console.jobs`."""

import sys

from console import jobs
from console.jobs import Jobs as Works

__all__ = ["Works"]
vars(jobs)["Works"] = Works
sys.modules[__name__] = jobs
