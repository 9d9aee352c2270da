"""Refusals that have the same code, and differ only in their words."""

from sheepfs.admin.backup.targets.s3_errors import refusal
from sheepfs.admin.backup.targets.store import DeniedError
from sheepfs.core.errors import NoSpaceError


def test_a_full_bucket_is_not_blamed_on_the_credentials():
    for message, kind in (
        ("Forbidden: Bucket size quota is reached, maximum total size of objects", NoSpaceError),
        ("Forbidden: Object quota is reached, maximum objects for this bucket: 9", NoSpaceError),
        ("Cannot upload files, storage cap exceeded.", NoSpaceError),
        ("Cannot download file, download bandwidth or transaction cap exceeded.", DeniedError),
        ("Access to quota.raw is denied", DeniedError),
    ):
        assert refusal(403, "AccessDenied", message, "")[0] is kind, message
