"""What a mount says of the host's settings."""

from sheepfs.mount import mountpoint


def test_a_timeout_that_would_abort_the_mount_is_logged(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(mountpoint, "_SYSCTLS", tmp_path)
    (tmp_path / "default_request_timeout").write_text("0\n")
    mountpoint.warn_of_request_timeouts()
    assert not caplog.text
    (tmp_path / "max_request_timeout").write_text("60\n")
    mountpoint.warn_of_request_timeouts()
    assert "fs.fuse.max_request_timeout is 60" in caplog.text
