"""`tools/bench stores` runs every job on both stores."""

from argparse import Namespace

from benchmarks.bench_stores import JOBS, measure, table
from e2e.soak import slow
from sheepfs import poller


@slow
def test_every_job_gives_a_ratio(tmp_path):
    results = poller.run(measure, Namespace(jobs=JOBS, objects=8, runtime=0.01, turns=1), tmp_path)
    assert all(results[name]["ratio"] > 0 for name in JOBS)
    assert len(table(results).splitlines()) == 2 + len(JOBS)
