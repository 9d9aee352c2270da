"""The work on large frames that threads do for a connection: hashing, encrypting and decrypting.

Always holds:
- The event loop takes the nonces of what is sent, in the order of the frames.
- A payload that goes to several nodes is hashed once, and encrypted once.
- While a thread receives a frame, nothing else reads its socket or opens a frame of its seal.
Source: docs/internals/large-requests.md.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from threading import Lock
from typing import TYPE_CHECKING, TypeAlias

from xxhash import xxh3_64_intdigest

from sheepfs import kernels
from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import HEADER_SIZE, Buffer, Header, Unsealed, decode
from sheepfs.kernels import block_writes
from sheepfs.kernels.socket_queues import Deferred
from sheepfs.runtime import buffers

if TYPE_CHECKING:
    from sheepfs.identity.sealing import PayloadKey, Seal

Frame: TypeAlias = tuple[Header, memoryview]
Handler: TypeAlias = Callable[[Header, memoryview], None]
_digests_of = kernels.pick(block_writes.digests_of)


class Outgoing:
    """A large frame for one or more connections. The first thread that needs a result makes it.

    Args:
        unsealed: its header, prepared with 0 as the payload's checksum.
        payload: must not change until all connections have sent it.
    """

    def __init__(self, unsealed: Unsealed, payload: Buffer) -> None:
        self._unsealed = unsealed
        self._payload = payload
        self._hashing, self._encrypting = Lock(), Lock()
        self._hashed: Unsealed | None = None
        self._numbers: dict[PayloadKey, int] = {}
        self._encrypted: dict[PayloadKey, Buffer] = {}

    def for_connection(self, session: int, seal: Seal | None) -> Deferred:
        """Return what makes its bytes as the next frame of a connection."""
        size = len(self._payload)
        if seal is None:
            return Deferred(HEADER_SIZE + size, partial(self._hash, session))
        if (key := seal.payloads) not in self._numbers:
            self._numbers[key] = next(key.numbers)
        header = seal.seal_header(self._unsealed.header, self._numbers[key], size)
        return Deferred(HEADER_SIZE + size + seal.overhead, partial(self._encrypt, key, header))

    def _hash(self, session: int) -> tuple[Buffer, Buffer]:
        with self._hashing:
            if self._hashed is None:
                start, rest, seed = self._unsealed
                self._hashed = Unsealed(start, rest, seed ^ xxh3_64_intdigest(self._payload))
        return self._hashed.seal(session), self._payload

    def _encrypt(self, key: PayloadKey, header: bytes) -> tuple[Buffer, Buffer]:
        with self._encrypting:
            if key not in self._encrypted:
                self._encrypted[key] = key.encrypt_large(self._numbers[key], self._payload)
        return header, self._encrypted[key]


class Incoming:
    """A large frame that a thread receives into `data`, and then checks.

    Attributes:
        missing_bytes: what had not arrived when the event loop last looked.
        outcome: the checked frame, or the error for the loop to raise. None: the thread goes on.
    """

    def __init__(self, data: memoryview, missing_bytes: int, on_end: Callable[[], None]) -> None:
        self.data = data
        self.missing_bytes = missing_bytes
        self.outcome: Frame | Exception | None = None
        self._on_end = on_end

    def open(self, session: int, seal: Seal | None, prepare: Handler | None) -> tuple[()]:
        """Check and decrypt the whole frame. It serves as a `Deferred` part without bytes."""
        try:
            if seal is None:
                frame = decode(session, self.data)
            else:
                size = len(self.data) - HEADER_SIZE - seal.overhead
                frame = seal.open(self.data, buffers.take(size) or memoryview(bytearray(size)))
            if prepare:
                prepare(*frame)
        except ProtocolError as error:
            self.outcome = ProtocolError(str(error))  # Its traceback would keep the buffers.
        else:
            self.outcome = frame
        self._on_end()
        return ()


def hash_blocks(payload: memoryview) -> None:
    """Note the checksums of the blocks that a payload ends with, to spare the event loop that."""
    # The base of a copy, or the bitmaps of a patch, come before the blocks.
    blocks = payload[len(payload) % BLOCK_SIZE :]
    buffers.note_checksums(blocks, _digests_of(blocks))
