"""The AWS configuration and credentials files, as editors on other systems save them."""

import os

import pytest

from sheepfs.admin.backup.targets.s3 import resolve_access
from sheepfs.admin.backup.targets.store import S3Access


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_byte_order_mark_is_skipped(tmp_path, monkeypatch, encoding):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / ".aws").mkdir()
    for name, lines in {
        "config": "region = north\r\nendpoint_url = http://127.0.0.1:1",
        "credentials": "aws_access_key_id = key\r\naws_secret_access_key = secret",
    }.items():
        (tmp_path / ".aws" / name).write_bytes(f"\ufeff[default]\r\n{lines}\r\n".encode(encoding))
    assert resolve_access(S3Access()) == S3Access("http://127.0.0.1:1", "north", "key", "secret")
