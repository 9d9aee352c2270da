"""The former entry of `tools/quickstart`, kept for its callers."""

import sys

from sheepctl.__main__ import main as sheepctl


def main() -> int:
    """Run `sheepctl quickstart`."""
    return sheepctl(["quickstart", *sys.argv[1:]])


if __name__ == "__main__":
    sys.exit(main())
