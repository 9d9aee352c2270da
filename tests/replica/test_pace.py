"""How fast a node works in the background beside its clients."""

import pytest
import trio

from sheepfs.core.records import RecoveryRecord
from storaged.replica.pacing import BUSY_PIECE, PIECE, REQUEST_S, SHARES, Pacer, Work

MIB = 1 << 20


def beside(requests_per_s):
    return Pacer(lambda: int(trio.current_time() * requests_per_s))


async def pieces_in(seconds, pacer, work, piece_s, workers=1, depth=1):
    """Count the pieces done on a drive that takes `depth` at a time."""
    done, drive = 0, trio.Semaphore(depth)

    async def worker():
        nonlocal done
        while True:
            async with pacer.piece(work), drive:
                await trio.sleep(piece_s)
            done += 1

    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:
            for _ in range(workers):
                nursery.start_soon(worker)
    return done


@pytest.mark.parametrize("work", [Work.REPAIR, Work.MOVE])
@pytest.mark.parametrize("piece_s", [0.002, 0.2])
@pytest.mark.parametrize(("workers", "depth"), [(1, 1), (4, 1), (4, 4)])
async def test_work_gets_its_share_of_the_idle_rate(work, piece_s, workers, depth, autojump_clock):
    idle = await pieces_in(100 * piece_s, beside(0), work, piece_s, workers, depth)
    assert idle == pytest.approx(100 * depth, rel=0.02)
    done = await pieces_in(200 * piece_s, beside(50), work, piece_s, workers, depth)
    assert done / 2 / idle == pytest.approx(SHARES[work], rel=0.11)


async def test_a_repair_that_busy_clients_slow_down_does_not_rest_as_well(autojump_clock):
    assert await pieces_in(1, beside(0.6 / REQUEST_S), Work.REPAIR, 0.01 / 0.4) > 100 / 3


async def test_a_repair_waits_neither_for_moves_nor_for_one_that_hangs(nursery, autojump_clock):
    pacer = beside(50)
    nursery.start_soon(pieces_in, 99, pacer, Work.MOVE, 0.5)
    nursery.start_soon(pieces_in, 99, pacer, Work.REPAIR, 50)
    assert await pieces_in(10, pacer, Work.REPAIR, 0.1) > 100 / 3


async def test_a_timeout_is_not_followed_by_a_rest(autojump_clock):
    assert await pieces_in(35, beside(50), Work.MOVE, 10) == 3


async def test_pieces_are_small_only_while_there_are_clients(autojump_clock):
    pacer = Pacer(lambda: 1)
    assert pacer.piece_bytes == PIECE
    await trio.sleep(1)
    assert pacer.piece_bytes == 4 * MIB


@pytest.mark.parametrize(("requests_per_s", "size"), [(400, PIECE), (4000, BUSY_PIECE)])
async def test_pieces_are_larger_beside_busy_clients(requests_per_s, size, autojump_clock):
    pacer = beside(requests_per_s)
    assert pacer.piece_bytes == 4 * MIB
    await trio.sleep(1)
    assert pacer.piece_bytes == size


async def test_connections_get_longer_turns_only_beside_a_piece():
    pacer = beside(50)
    with trio.move_on_after(0):
        async with pacer.piece(Work.SERVE):
            assert pacer.client_turns(0) > 1
            await trio.sleep_forever()
    assert pacer.client_turns(0) == 1


async def test_many_connections_share_the_longer_turns(autojump_clock):
    pacer = beside(50)
    async with pacer.piece(Work.SERVE):
        rounds = [[pacer.client_turns(each) for each in range(50)] for _ in range(2)]
        assert rounds[1] == [1] * 50
        await trio.sleep(1)
        assert pacer.client_turns(7) == rounds[0][0] > 1


async def test_steps_are_charged_from_one_to_the_next(autojump_clock):
    step = beside(50).steps(Work.MOVE)
    for _ in range(100):
        await step(MIB)
        await trio.sleep(0.1)
    assert trio.current_time() == pytest.approx(10 / SHARES[Work.MOVE], rel=0.05)


@pytest.mark.parametrize("limit", [2 * MIB, 20 * MIB])
async def test_a_node_pulls_as_much_as_operators_allow(limit, autojump_clock):
    pacer, moved = beside(0), 0
    pacer.follow(lambda: RecoveryRecord(bandwidth=limit))
    with trio.move_on_after(10):
        while True:
            await pacer.turn(4 * MIB)
            pacer.give_back(3 * MIB)
            moved += MIB
    assert 9 * limit <= moved <= 10 * limit + 2 * MIB
