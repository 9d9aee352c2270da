"""`python -m local.quickstart` is `sheepctl quickstart`."""

import sys

from sheepctl.__main__ import main as sheepctl


def main() -> int:
    """Entry point."""
    return sheepctl(["quickstart", *sys.argv[1:]])


if __name__ == "__main__":
    sys.exit(main())
