"""The tests of this folder compare compiled kernels with their twins, so they need both."""

import pytest

from sheepfs import kernels


@pytest.fixture(autouse=True, scope="session")
def _kernels_are_compiled() -> None:
    for name in kernels.names():
        kernels.compiled(name)
