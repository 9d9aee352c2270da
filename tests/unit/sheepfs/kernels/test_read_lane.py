"""Both forms of the read lane do the same with any input, and nothing that their leases forbid."""

import os
import random
import time
from itertools import count

import pytest

from e2e.soak import in_soak, slow
from fakes.waiting import DEADLINE_S
from sheepfs import kernels
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, data_object
from sheepfs.core.wire import FLAG_READER, FLAG_SHOW, READS_ROW, REPLY, Op, encode
from sheepfs.kernels import lane, mount_lane, node_lane
from sheepfs.mount import lanes, protocol
from sheepfs.runtime import scheduler
from sim.planted_packs import edit
from unit.sheepfs.kernels.lane_rigs import (
    EPOCH,
    LAYERS,
    SESSION,
    TOKEN,
    LocalRig,
    MountRig,
    NodeRig,
    ThreadedRig,
    data_of,
    drain,
)

pytestmark = slow


def mostly(rng, usual, *others):
    return rng.choice(others) if rng.random() < 0.06 else usual


def is_same(data, wanted):
    """For `==`, pytest would spend a minute on the diff of each planted bug."""
    return data == wanted


def blocks_of(rows, mask):
    return b"".join(rows[16 * i :][:16] * 256 for i in range(64) if mask >> i & 1)


def send_read(rng, rig, unique):
    """Return the data that the lane may answer with; None if it must leave the request."""
    op, fh = mostly(rng, 15, 16, 20), mostly(rng, rng.choice([1, 2**64 - 1]), 3, 4, 5)
    index = rng.choice([rng.randrange(rig.PLAIN)] * 6 + [rng.randrange(100, 108)])
    index, within = mostly(rng, index, 0, 600, 2**42 - 1), rng.choice([0, 1, 1023]) * BLOCK_SIZE
    size = mostly(rng, rng.choice([1, 1, 1, 2, 9]), 8, 24) * BLOCK_SIZE
    within = mostly(rng, min(within, OBJECT_SIZE - size), 512, within)
    size = mostly(rng, size, 0, 512, 65 * BLOCK_SIZE)
    header = protocol.IN_HEADER.pack(80, op, unique, *[0] * 6)
    body = protocol.TRANSFER.pack(fh, index * OBJECT_SIZE + within, size, 0, 0, 0, 0)
    rig.kernel.send(header + body[: mostly(rng, 40, 0, 39)])
    if op != 15 or fh in (3, 4, 5) or index >= rig.PLAIN or (within | size) % BLOCK_SIZE:
        return None
    if not 0 < size <= min(64 * BLOCK_SIZE, OBJECT_SIZE - within):
        return None
    return data_of(data_object(LAYERS[index % 8], index), within, size)


def send_reply(rng, rig, number, peer, rows):
    left = rig.shared.flights[number][mount_lane.LEFT]
    mask = mostly(rng, rng.choice([left, left & rng.getrandbits(32)]), 1, 2**63)
    sender, status = mostly(rng, peer, *rig.peers.values()), mostly(rng, 0, 3)
    data = blocks_of(rows, mask) if sender is peer and not status else b""
    data = data.ljust(mask.bit_count() * BLOCK_SIZE)[: mostly(rng, None, -1, 0)]
    sender.owner = mostly(rng, {}, {number: "sampled"})
    op, number = mostly(rng, Op.READS | REPLY, Op.READS), mostly(rng, number, 1)
    sender.send(rng, op, number, data, version=mask, status=status, prev=mostly(rng, 0, 2))


def fuzz_mount(module, is_sealed=False, keeps=False, local_rig=None, seed=1):
    rng, wanted, sent, answered = random.Random(seed), {}, {}, 0
    with local_rig(module, rng) if local_rig else MountRig(module, is_sealed, keeps) as rig:
        for step in range(1200):
            rig.room = mostly(rng, 40, 0, 1, -1)
            if rig.shared.flights and rng.random() < 0.7:
                number = rng.choice(list(rig.shared.flights))
                if number in sent:
                    send_reply(rng, rig, number, *sent[number])
                else:
                    rig.end_local_flights()
            else:
                for unique in range(step << 50, (step << 50) + rng.choice([1, 8])):
                    wanted[unique] = send_read(rng, rig, unique)
            for peer, frames in rig.run().items():
                for header, rows in frames:
                    assert (header.epoch, header.vdi, header.token) == (EPOCH, 5, TOKEN)
                    reads = rig.shared.flights[header.request][mount_lane.READS]
                    assert len(reads) // mount_lane.READ.size <= rig.room
                    show, span = (FLAG_SHOW, 77) if peer in rig.objects.local else (0, 0)
                    assert (header.flags, header.span) == (FLAG_READER | show, span)
                    assert all(peer in rig.sources(*r[1:3]) for r in READS_ROW.iter_unpack(rows))
                    sent[header.request] = peer, rows
            for reply in drain(rig.kernel):
                size, code, unique = protocol.OUT_HEADER.unpack_from(reply)
                assert (size, code) == (len(reply), 0)
                assert is_same(reply[16:], wanted.pop(unique, None))
                answered += 1
    return answered, rig.log


def send_request(rng, peer, number):
    """Return its rows; nothing if the lane must leave the request."""
    rows = rng.randbytes(mostly(rng, 16 * rng.choice([1, 1, 5]), 0, 17, 1024, 1024, 1040))
    rows, op = mostly(rng, rows, bytes(16)), mostly(rng, Op.READS, Op.READ, Op.WRITES)
    epoch, vdi = mostly(rng, EPOCH, EPOCH - 1, EPOCH + 1), mostly(rng, 5, 4, 6)
    token, flags = mostly(rng, TOKEN, 0, TOKEN - 1), mostly(rng, 0, FLAG_READER, FLAG_SHOW)
    fields = {"epoch": epoch, "vdi": vdi, "token": token, "flags": flags, "span": mostly(rng, 0, 1)}
    peer.send(rng, op, mostly(rng, number, peer.last), rows, **fields)
    is_allowed = op == Op.READS and epoch == EPOCH and vdi != 4 and token != TOKEN - 1
    return rows if is_allowed and any(rows) else b""


def fuzz_node(module, is_sealed=False, seed=2):
    rng, wanted, answered = random.Random(seed), {}, 0
    with NodeRig(module, is_sealed, rng) as rig:
        for step in range(2, 1200, 2):
            peer, rig.room = rng.choice(list(rig.peers.values())), mostly(rng, 40, 0, 1)
            peer.owner = mostly(rng, peer.owner, object())  # A new client has the descriptor.
            if rng.random() < 0.3:
                rig.bell.send(b"!")
            else:
                for number in range(step, step + rng.choice([1, 2])):
                    wanted[number] = peer.owner, send_request(rng, peer, number)
            for peer, frames in rig.run().items():
                for header, data in frames:
                    owner, rows = wanted.get(header.request, (None, b""))
                    assert owner is peer.owner
                    assert data
                    assert is_same(data, blocks_of(rows, header.version))
                    answered += 1
    return answered, rig.log


@pytest.mark.parametrize(
    "options",
    [{}, {"is_sealed": True, "keeps": True}, {"local_rig": LocalRig}, {"local_rig": ThreadedRig}],
)
def test_the_mounts_side_agrees_with_its_twin(options):
    answered, log = fuzz_mount(kernels.compiled("mount_lane"), **options)
    assert answered > 200
    for ours, twins in zip(log, fuzz_mount(mount_lane, **options)[1], strict=True):
        assert ours == twins


@pytest.mark.parametrize("is_compiled", [True, False])
def test_reads_fill_frames_and_large_ones_travel_apart(is_compiled):
    assert (mount_lane.LARGE, mount_lane.REQUEST_COST) == (lanes.LARGE, scheduler.REQUEST_COST)
    module = kernels.compiled("mount_lane") if is_compiled else mount_lane
    with MountRig(module, False, False) as rig:
        rig.room = 1000
        for unique, blocks in enumerate([48, 1, 16, 8, 9, 64]):
            body = protocol.TRANSFER.pack(1, OBJECT_SIZE, blocks * BLOCK_SIZE, 0, 0, 0, 0)
            rig.kernel.send(protocol.IN_HEADER.pack(80, 15, unique, *[0] * 6) + body)
        sent = [len(rows) // READS_ROW.size for some in rig.run().values() for _, rows in some]
        assert sent == [48 + 16, 1 + 8, 9, 64]


@pytest.mark.parametrize("is_sealed", [False, True])
def test_the_nodes_side_agrees_with_its_twin(is_sealed):
    answered, log = fuzz_node(kernels.compiled("node_lane"), is_sealed)
    assert answered > 150
    for ours, twins in zip(log, fuzz_node(node_lane, is_sealed)[1], strict=True):
        assert ours == twins


@in_soak
@pytest.mark.parametrize(
    ("fuzz", "twin"), [(fuzz_mount, mount_lane), (fuzz_node, node_lane)], ids=["mount", "node"]
)
def test_fuzzing(fuzz, twin):
    """It lasts for SHEEPFS_FUZZ_S seconds."""
    compiled = kernels.compiled(twin.__name__.rpartition(".")[2])
    until, seeds = time.monotonic() + float(os.environ.get("SHEEPFS_FUZZ_S", "10")), count(3)
    while time.monotonic() < until:
        seed = next(seeds)
        results = [fuzz(module, is_sealed=seed % 2, seed=seed) for module in (compiled, twin)]
        assert is_same(*results), f"seed {seed}"


def test_the_compiled_lane_seals_without_python_and_shares_its_nonces():
    row = b"r" * 16
    with NodeRig(kernels.compiled("node_lane"), True, random.Random(0)) as rig:
        rig.shared = rig.shared._replace(start=lambda *_: 1, collect=list)
        peer, nonces = next(iter(rig.peers.values())), []
        seal = peer.lanes_seal.seal
        peer.lanes_seal.seal = peer.lanes_seal.peek = peer.lanes_seal.skip = None
        for number in 1, 2:
            header = encode(0, Op.READS, number, b"", epoch=EPOCH)
            peer.socket.sendmsg(peer.seal.seal(header, row))
            nonces += [reply.checksum for reply, _ in rig.run()[peer]]
            peer.unsent = b"".join(seal(header, row))
            nonces += [reply.checksum for reply, _ in peer.frames()]
        assert nonces == [1, 2, 3, 4]


@pytest.mark.parametrize("is_sealed", [True, False])
@pytest.mark.parametrize("is_compiled", [True, False])
def test_a_reply_goes_to_the_sending_threads_only_while_they_have_bytes(is_compiled, is_sealed):
    module, row = kernels.compiled("node_lane") if is_compiled else node_lane, b"r" * 16
    with NodeRig(module, is_sealed, random.Random(0)) as rig:
        rig.shared = rig.shared._replace(start=lambda *_: 1, collect=list)
        peer, handed, lease = next(iter(rig.peers.values())), [], rig.lease_stream

        def hand_over(*parts):
            handed.extend(parts)
            os.writev(peer.fd, parts)
            return left_bytes

        rig.lease_stream = lambda *of: lease(*of)._replace(hand_over=hand_over, handed_bytes=9)
        for number, left_bytes in (1, 0), (2, 9):
            parts = encode(SESSION, Op.READS, number, row, epoch=EPOCH), row
            peer.socket.sendmsg(peer.seal.seal(*parts) if is_sealed else parts)
            assert [reply.request for reply, _ in rig.run()[peer]] == [number]
            assert bool(handed) == bool(left_bytes)


@pytest.mark.parametrize("is_compiled", [True, False])
def test_a_frame_may_arrive_in_pieces(monkeypatch, is_compiled):
    module, row = kernels.compiled("node_lane") if is_compiled else node_lane, b"r" * 16
    sent = b"".join(encode(SESSION, Op.READS, n, row, epoch=EPOCH) + row for n in (1, 2))
    monkeypatch.setattr(lane, "RUN_S", DEADLINE_S)
    with NodeRig(module, False, random.Random(0)) as rig:
        peer, lease_disk = next(iter(rig.peers.values())), rig.lease_disk
        rig.shared = rig.shared._replace(collect=list)
        # The rest is sent while the first frame is served. Its extra byte ends the run.
        rig.lease_disk = lambda *disk: peer.socket.send(sent[-5:] + b"!") and lease_disk(*disk)
        peer.socket.send(sent[:-5])
        rig.run(DEADLINE_S)
        assert rig.log[0] == (len(sent) + 1, len(sent), len(sent) + 1, 2)


@pytest.mark.parametrize(
    ("owner", "function", "check"),
    [
        (mount_lane._Disk, "object_at", "monotonic_ns() > until_ns"),
        (mount_lane._Disk, "object_at", "index in creating"),
        (mount_lane._Disk, "object_at", "index in unstored"),
        (mount_lane._Disk, "object_at", "offset + length > size"),
        (mount_lane._Mount, "_take_read", "not disk.admit(size)"),
        (mount_lane._Mount, "_take_read", "not 0 < size <= most"),
        (mount_lane._Mount, "_take_reply", "any(rows & ~served for *_, rows in reads)"),
        (mount_lane._Disk, "object_at", "state.early"),
        (mount_lane._Disk, "object_at", "state.replicas is not self.objects.equal"),
        (mount_lane._Mount, "_take_reply", "flight[FD] != stream.fd"),
        (lane.Stream, "_open", "wire.decode(self._session, frame)"),
        (node_lane._Node, "_take", "header.epoch != disk.epoch"),
        (node_lane._Node, "_take", "0 < header.token < disk.least_token"),
        (node_lane._Node, "_take", "header.request <= stream.last_request"),
        (node_lane._Node, "_finish", "flight[LEFT] & ~good"),
        (node_lane._Node, "_finish", "stream.owner is not flight[CLIENT]"),
    ],
)
def test_a_missing_check_is_noticed(monkeypatch, owner, function, check):
    edit(monkeypatch.setattr, owner, function, check, "False")
    with pytest.raises(AssertionError):
        fuzz_node(node_lane) if owner is node_lane._Node else fuzz_mount(mount_lane)


def test_consecutive_blocks_count_as_one_request_in_the_reply_that_has_the_first():
    places = [(0, 1), (0, 2), (0, 3), (7, 4), (7, 3)]
    rows = b"".join(READS_ROW.pack(oid, 3, 0, block * BLOCK_SIZE) for oid, block in places)
    for form in node_lane, kernels.compiled("node_lane"):
        for served in *range(64), 2**64 - 1:
            assert form.count_requests(rows, served) == (served & 0b11001).bit_count()


@pytest.mark.parametrize("is_compiled", [True, False])
def test_a_partly_cached_read_is_sent_whole(is_compiled):
    module = kernels.compiled("node_lane") if is_compiled else node_lane
    rows = b"".join(READS_ROW.pack(1, 3, 0, n * BLOCK_SIZE) for n in (1, 2, 3, 7, 8, 20))
    with NodeRig(module, False, random.Random(0)) as rig:
        rig.shared = rig.shared._replace(start=lambda *_: 0b011101, collect=lambda: [(0, 63)])
        peer = next(iter(rig.peers.values()))
        peer.socket.send(encode(SESSION, Op.READS, 1, rows, epoch=EPOCH) + rows)
        assert [header.version for header, _ in rig.run()[peer]] == [0b011000, 0b100111]


@pytest.mark.parametrize("is_compiled", [True, False])
def test_a_local_mounts_first_reads_are_served_and_reported(is_compiled):
    module, row = kernels.compiled("node_lane") if is_compiled else node_lane, b"r" * 16
    with NodeRig(module, False, random.Random(0)) as rig:
        rig.shared = rig.shared._replace(start=lambda *_: 1, collect=list)
        peer = next(iter(rig.peers.values()))
        header = encode(SESSION, Op.READS, 1, row, epoch=EPOCH, vdi=5, flags=FLAG_SHOW, span=9)
        peer.socket.send(header + row)
        assert len(rig.run()[peer]) == 1
        assert [(5, 9, row)] in rig.log
