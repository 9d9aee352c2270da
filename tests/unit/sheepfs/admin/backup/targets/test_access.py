"""How transfers find their disks."""

import pytest

from fakes.one_node import one_node
from sheepfs.admin.transfer.access import Access
from sheepfs.core.errors import VdiNotFoundError


async def test_an_exact_name_that_no_disk_can_have_is_not_found():
    async with one_node() as site:
        await site.create("vm.raw", 4096, 1)
        for name, tag in ("vm", ""), ("a/b", ""), ("a/b", "t"), ("vm.raw", "a b"):
            with pytest.raises(VdiNotFoundError):
                await Access(site.mount, exact_names=True).find(name, tag)
