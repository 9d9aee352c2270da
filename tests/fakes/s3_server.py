"""A real S3 server for tests: the SeaweedFS that `tools/test` downloads, as benchmarks run it."""

from benchmarks.seaweedfs import ADMIN, APPENDER, WEED, S3Server

__all__ = ["ADMIN", "APPENDER", "S3Server", "missing_for_s3"]


def missing_for_s3() -> str:
    """Say why no S3 server can run here; empty when one can."""
    return "" if WEED.exists() else "SeaweedFS is missing: tools/test gets it with micromamba"
