"""Authenticated encryption of frames.

A sealed frame: its length (4 bytes, little-endian, clear), the rest of the header and its tag, the
payload and its tag if there is one. AES-128-GCM throughout.

Always holds:
- A nonce is used once under a key. Each direction of a connection has its own header key and
  counter. A payload's number takes the place of the checksum in its header.
- A payload that goes to several nodes is encrypted once, with its sender's key, which all have.
  Replies go to one client, so a daemon has a separate payload key for each.
- kernels/lane.h builds the same frames, from a seal's `ciphers` and its counter `received`.
Source: docs/internals/wire.md.
"""

from __future__ import annotations

from itertools import count

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from sheepfs.core.errors import ProtocolError
from sheepfs.core.wire import HEADER, HEADER_SIZE, Buffer, Header
from sheepfs.kernels.lane import Ciphers
from sheepfs.runtime import buffers

KEY_SIZE = 16
TAG_SIZE = 16
OVERHEAD = 2 * TAG_SIZE
_LENGTH_SIZE = 4
_REQUEST = slice(16, 20)
_NUMBER = slice(8, 16)
_SEALED_HEADER = HEADER_SIZE + TAG_SIZE


def make_key() -> bytes:
    """Return a new key."""
    return AESGCM.generate_key(8 * KEY_SIZE)


class PayloadKey:
    """Encrypts the payloads of one sender."""

    def __init__(self) -> None:
        self.secret = make_key()
        self.cipher = AESGCM(self.secret)
        self.numbers = count(1)
        self._last: tuple[bytes, Buffer] = b"", b""
        self._sealed = 0, b""

    def seal(self, request: bytes, payload: Buffer) -> tuple[int, bytes]:
        """Return the number and the encrypted bytes of a payload.

        Args:
            request: its request's number: the same one with the same payload is the same change,
                for another node.
        """
        former_request, former = self._last
        if former is not payload or former_request != request:
            number = next(self.numbers)
            sealed = self.cipher.encrypt(number.to_bytes(12, "little"), payload, None)
            self._last = request, payload
            self._sealed = number, sealed
        return self._sealed

    def encrypt_large(self, number: int, payload: Buffer) -> Buffer:
        """Encrypt a payload, in any thread. The caller has taken `number` from `numbers`."""
        nonce = number.to_bytes(12, "little")
        if sealed := buffers.take(len(payload) + TAG_SIZE):
            self.cipher.encrypt_into(nonce, payload, None, sealed)
            return sealed
        return self.cipher.encrypt(nonce, payload, None)  # Slower: it clears its memory first.


class Seal:
    """Seals what one side of a connection sends, and opens what it gets.

    Args:
        sending, receiving: keys of the headers.
        payloads: this side's; `peer_payloads`: key of the other's.
    """

    overhead = OVERHEAD
    """The bytes that it adds to a frame with a payload."""

    def __init__(
        self, sending: bytes, receiving: bytes, payloads: PayloadKey, peer_payloads: bytes
    ) -> None:
        self._sending, self._receiving = AESGCM(sending), AESGCM(receiving)
        self._sent, self.received = count(), 0
        self.payloads = payloads
        self._peer_payloads = AESGCM(peer_payloads)
        self._opened = bytearray()
        """Reused buffer for decrypted payloads: allocating one for each costs more."""
        self.ciphers = Ciphers(
            self._sent, self._sending.encrypt_into, self._receiving.decrypt_into,
            payloads.numbers, payloads.cipher.encrypt_into, self._peer_payloads.decrypt_into,
        )  # fmt: skip

    def seal(self, header: bytes, payload: Buffer) -> tuple[bytes, Buffer]:
        """Return what goes out for a header (its checksum is ignored) and its payload."""
        number, sealed = self.payloads.seal(header[_REQUEST], payload) if payload else (0, b"")
        return self.seal_header(header, number, len(payload)), sealed

    def seal_header(self, header: bytes, number: int, payload_bytes: int) -> bytes:
        """Return the start of the next frame, whose payload is encrypted under `number`."""
        sealed_bytes = payload_bytes + TAG_SIZE if payload_bytes else 0
        length = (_SEALED_HEADER + sealed_bytes).to_bytes(_LENGTH_SIZE, "little")
        rest = b"".join(
            (header[_LENGTH_SIZE : _NUMBER.start], number.to_bytes(8, "little"), header[16:])
        )
        nonce = next(self._sent).to_bytes(12, "little")
        return length + self._sending.encrypt(nonce, rest, length)

    def open(self, frame: memoryview, into: memoryview | None = None) -> tuple[Header, memoryview]:
        """Verify a frame; return its header and its payload, valid until the next call.

        Args:
            into: memory of exactly the payload's size, in which it stays valid instead.

        Raises:
            ProtocolError: the frame is forged, replayed or out of order.
        """
        header, payload = self._decrypt(frame, into)
        self.received += 1
        return Header._make(HEADER.unpack(header)), payload

    def peek(self, frame: memoryview) -> bytes | None:
        """Return the next frame decrypted, or None if `open` would refuse it.

        It stays the next frame until `skip` or `open` is called.
        """
        try:
            return b"".join(self._decrypt(frame, None))
        except ProtocolError:
            return None

    def skip(self) -> None:
        """Count the frame that `peek` has returned as received."""
        self.received += 1

    def _decrypt(self, frame: memoryview, into: memoryview | None) -> tuple[bytes, memoryview]:
        nonce = self.received.to_bytes(12, "little")
        length = frame[:_LENGTH_SIZE]
        size = len(frame) - _SEALED_HEADER
        payload = memoryview(b"")
        try:
            rest = self._receiving.decrypt(nonce, frame[_LENGTH_SIZE:_SEALED_HEADER], length)
            if size > 0:
                number = int.from_bytes(rest[4:12], "little")
                if into is None and len(self._opened) < size - TAG_SIZE:
                    self._opened = bytearray(size - TAG_SIZE)
                payload = into or memoryview(self._opened)[: max(size - TAG_SIZE, 0)]
                self._peer_payloads.decrypt_into(
                    number.to_bytes(12, "little"), frame[_SEALED_HEADER:], None, payload
                )
        except (InvalidTag, ValueError) as error:
            raise ProtocolError("a frame was not sealed by the other side") from error
        return (HEADER_SIZE + len(payload)).to_bytes(_LENGTH_SIZE, "little") + rest, payload
