"""A request that a dead process may have carried out does not fail for that reason."""

import errno
import os

import pytest
import trio

from fakes.waiting import wait_until
from mount.tapped import writing
from sheepfs.mount import protocol

SETXATTR, UNLINK = 21, 10


@pytest.mark.parametrize(
    ("op", "unique", "code", "replied"),
    [
        (SETXATTR, 2 | protocol.RESENT, errno.EEXIST, 0),
        (SETXATTR, 2, errno.EEXIST, errno.EEXIST),
        (SETXATTR, 2 | protocol.RESENT, errno.ENOENT, errno.ENOENT),
        (UNLINK, 2 | protocol.RESENT, errno.ENOENT, 0),
    ],
)
async def test_only_the_error_of_a_second_time_is_success(
    nursery, monkeypatch, op, unique, code, replied
):
    async with writing(nursery, monkeypatch) as (tap, _, replies), trio.open_nursery() as serving:
        tap._passed[unique] = op
        # Here the tap's device is also libfuse's end of the socket.
        os.write(tap._device, protocol.encode_error(unique, code))
        tap._socket.setblocking(False)
        serving.start_soon(tap.serve_libfuse)
        await wait_until(lambda: replies)
        serving.cancel_scope.cancel()
    assert replies == {unique: replied}
