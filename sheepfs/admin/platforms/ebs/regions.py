"""The regions that snapshots are copied from: other clusters, and Amazon's."""

from __future__ import annotations

import re

from sheepfs.admin.base.client import with_catalog
from sheepfs.admin.platforms.ebs.records import SETTINGS, EbsSettings, RegionRecord
from sheepfs.admin.platforms.ebs.settings import check_name
from sheepfs.core.errors import UsageError, VdiNotFoundError
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.transactions import Draft


@with_catalog
async def add_region(catalog: Catalog, name: str, region: RegionRecord) -> None:
    """Add a region, or change its address or key.

    Raises:
        UsageError: the name, address or key is invalid.
    """
    try:
        check_name(name)
    except ValueError:
        raise UsageError(f"name of a region {name!r}: use a-z, 0-9 and '-'") from None
    if region.url and not re.fullmatch(r"https?://[^\s/]+/?", region.url):
        raise UsageError(f"{region.url!r} is not an address like https://10.1.0.1:8773")
    if not region.key or not region.secret:
        raise UsageError("a region needs an access key id and its secret")

    async def decide(draft: Draft) -> None:
        here = await draft.get(catalog.keys.setting(SETTINGS), EbsSettings)
        if name == (here or EbsSettings()).region:
            raise UsageError(
                f"{name} is this cluster's own region: give the other one a different name"
            )
        await catalog.secrets.put(draft, catalog.keys.ebs_regions + name, region)

    await catalog.records.commit(decide)


@with_catalog
async def all_regions(catalog: Catalog) -> dict[str, RegionRecord]:
    """Return all regions by name."""
    return await catalog.secrets.read_all(catalog.keys.ebs_regions, RegionRecord.decode)


@with_catalog
async def find_region(catalog: Catalog, name: str) -> RegionRecord | None:
    """Return a region; None: there is none of that name."""
    return await catalog.secrets.get(catalog.keys.ebs_regions + name, RegionRecord)


@with_catalog
async def remove_region(catalog: Catalog, name: str) -> RegionRecord:
    """Forget a region; what was copied stays. Raises VdiNotFoundError: there is none."""

    async def decide(draft: Draft) -> RegionRecord:
        found = await catalog.secrets.get(catalog.keys.ebs_regions + name, RegionRecord, draft)
        if found is None:
            raise VdiNotFoundError(f"there is no region {name!r}: sheepctl ebs region list")
        draft.delete(catalog.keys.ebs_regions + name)
        return found

    return await catalog.records.commit(decide)
