"""The memory budget with real sockets: it is a bound, nobody starves, stuck clients lose it."""

from __future__ import annotations

import asyncio
import socket
from unittest import mock

import pytest
from test_connection import answer, read_response, request, serving

from raftlog.base.protocol.apis import ApiKey
from raftlog.node.network import memory_budget, receive_buffers
from raftlog.node.network.memory_budget import MemoryBudget
from tests.waiting import until

MIB = 2**20
LARGE = bytes(MIB)


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr(memory_budget, "CHECK_INTERVAL_S", 0.02)


@pytest.fixture
def patient(monkeypatch):
    """No client counts as stuck, however slow this machine is."""
    monkeypatch.setattr(memory_budget, "STUCK_CHECKS", 10**9)


def size_of(context, body):
    return answer(context, b"%d" % len(body))


async def copy_records(context):
    context.holds_connection = True
    size_bytes = await context.connection.account.reserve_response(MIB, needed_bytes=MIB)
    return answer(context, bytes(size_bytes))


async def half_a_request(server, payload=LARGE):
    reader, writer = await server.connect()
    writer.write(request(1, payload)[: len(payload) // 2])
    return reader, writer


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("size_bytes", [100_000, MIB, 6 * MIB], ids=["small", "large", "too-large"])
def test_all_requests_of_a_crowd_arrive_within_the_budget(run, size_bytes):
    budget = MemoryBudget(2 * MIB)
    used = []

    def dispatch(context, body):
        used.append(budget.used_bytes)
        return size_of(context, body)

    async def client(server):
        reader, writer = await server.connect()
        writer.write(request(1, bytes(size_bytes)) * 2)
        for _ in range(2):
            assert await read_response(reader) == (1, b"%d" % size_bytes)
        return writer

    async def main():
        async with serving(dispatch, budget=budget) as server:
            writers = await asyncio.gather(*(client(server) for _ in range(12)))
            assert 0 < max(used) <= budget.size_bytes_max
            await until(lambda: not budget.used_bytes)  # Although the clients stay.
            for writer in writers:
                writer.close()

    run(main())


@pytest.mark.usefixtures("patient")
def test_small_requests_and_nodes_pass_while_the_budget_is_used_up(run):
    budget = MemoryBudget(2 * MIB)

    async def main():
        async with serving(size_of, budget=budget) as server:
            stuck = [await half_a_request(server, bytes(500_000)) for _ in range(5)]
            await until(lambda: budget.is_short)
            reader, writer = await server.connect()
            writer.write(
                request(1, bytes(60_000)) + request(2, bytes(500_000), client_id=b"broker-2")
            )
            assert await read_response(reader) == (1, b"60000")
            assert await read_response(reader) == (2, b"500000")

            # Any producer may have such a client id.
            writer.close()
            reader, writer = await server.connect()
            writer.write(request(3, LARGE, client_id=b"7", api_key=ApiKey.PRODUCE))
            await until(lambda: sum(map(len, budget._lines)) + len(budget._huge_line) == 3)
            for _, other in stuck:
                other.transport.abort()
            assert await read_response(reader) == (3, b"%d" % MIB)
            writer.close()

    run(main())


@pytest.mark.usefixtures("patient")
def test_a_quick_client_does_not_wait_behind_stuck_ones(run, monkeypatch):
    monkeypatch.setattr(memory_budget, "QUICK_CHECKS", 10**9)
    budget = MemoryBudget(8 * MIB)

    async def main():
        async with serving(size_of, budget=budget) as server:
            reader, writer = await server.connect()
            writer.write(request(1, LARGE))
            await read_response(reader)
            stuck = [await half_a_request(server) for _ in range(10)]
            await until(lambda: budget.is_short)
            for number in range(5):
                writer.write(request(number, LARGE))
                assert await read_response(reader) == (number, b"%d" % MIB)
            for _, other in [*stuck, (reader, writer)]:
                other.transport.abort()

    run(main())


def test_half_a_request_is_dropped_only_if_others_wait(run, caplog):
    budget = MemoryBudget(2 * MIB)

    async def main():
        async with serving(size_of, budget=budget) as server:
            _, stuck = await half_a_request(server)
            await until(lambda: budget.used_bytes)
            (account,) = budget._holders
            await until(lambda: account.still_checks > 2 * memory_budget.STUCK_CHECKS)
            assert server.listener.connections == 1

            _, other = await half_a_request(server)
            await until(lambda: account.holder is None and budget.used_bytes)
            assert "has not sent the rest of its request" in caplog.text
            stuck.close()
            other.close()

    run(main())


def test_a_client_that_never_reads_loses_its_memory_to_the_next(run, caplog):
    budget = MemoryBudget(MIB)

    async def main():
        async with serving(
            lambda context, _: copy_records(context), budget=budget, socket_send_buffer_bytes=16384
        ) as server:
            with socket.socket() as stuck:
                stuck.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16384)
                stuck.connect(("127.0.0.1", server.listener.port))
                stuck.sendall(request(1))
                await until(lambda: server.contexts and server.is_paused)
                assert budget.used_bytes

                reader, writer = await server.connect()
                writer.write(request(2))
                assert await read_response(reader) == (2, LARGE)
                assert "has not read its response" in caplog.text
                await until(lambda: not budget.used_bytes)
                writer.close()

    run(main())


def test_a_response_is_large_only_while_its_client_is_alone(run):
    async def main():
        budget = MemoryBudget(48 * MIB)
        rooms = []
        for _ in range(4):
            account = memory_budget.Account(budget, object())
            rooms.append(account.response_room() / MIB)
            account.add_response(account.response_room())
        assert rooms == [27, 4, 2.5, 1.25]

    run(main())


@pytest.mark.usefixtures("patient")
def test_slow_and_huge_uploads_leave_room_for_a_new_client(run):
    budget = MemoryBudget(8 * MIB)

    async def main():
        async with serving(size_of, budget=budget) as server:
            slow = [await server.connect() for _ in range(8)]
            for reader, writer in slow:
                writer.write(request(1))
                await read_response(reader)
                budget.change_pace(server.contexts[-1].connection.account, memory_budget.Pace.SLOW)
            for number, (_, writer) in enumerate(slow):
                writer.write(request(2, bytes(20 * MIB) if number < 2 else LARGE)[:100_000])
            await until(lambda: budget.is_short and budget._huge_line)

            reader, writer = await server.connect()
            writer.write(request(3, LARGE))
            assert await read_response(reader) == (3, b"%d" % MIB)
            for _, other in [*slow, (reader, writer)]:
                other.transport.abort()

    run(main())


@pytest.mark.usefixtures("patient")
def test_a_response_holds_its_memory_until_its_last_byte_is_sent(run):
    budget = MemoryBudget(8 * MIB)

    def dispatch(context, _):
        context.connection.account.add_response(200_000)
        return answer(context, bytes(200_000))

    async def main():
        async with serving(dispatch, budget=budget, socket_send_buffer_bytes=16384) as server:
            with socket.socket() as stuck:
                stuck.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16384)
                stuck.connect(("127.0.0.1", server.listener.port))
                stuck.sendall(request(1))
                await until(lambda: server.contexts and server.is_paused)
                assert budget.used_bytes >= 200_000

    run(main())


@pytest.fixture
def two_buffers(monkeypatch):
    """Producers get two buffers of 64 KiB, and other requests two more."""
    monkeypatch.setattr(receive_buffers, "PRODUCERS_COUNT_MIN", 2)
    monkeypatch.setattr(receive_buffers, "PRODUCERS_SHARE", 10**9)


def small_request(api_key=ApiKey.PRODUCE, **header):
    return request(1, bytes(60_000), api_key=api_key, **header)


async def unfinished(server, content, *, count):
    clients = [await server.connect() for _ in range(count)]
    for _, writer in clients:
        writer.write(content[:50_000])
    return clients


def buffered_bytes(server):
    return sum(len(each._frames._buffer) for each in server.listener.open_connections())


@pytest.mark.usefixtures("patient", "two_buffers")
@pytest.mark.parametrize("api_key", [ApiKey.PRODUCE, ApiKey.METADATA], ids=lambda key: key.name)
def test_unfinished_small_requests_stay_within_the_budget(run, api_key):
    budget = MemoryBudget(MIB)
    content = small_request(api_key)

    async def main():
        async with serving(size_of, budget=budget) as server:
            clients = await unfinished(server, content, count=60)
            await until(
                lambda: (
                    len(budget.buffers) + len(budget._holders) + sum(map(len, budget._lines)) == 60
                )
            )
            assert buffered_bytes(server) <= MIB + 4 * 65536 + 60 * 4096
            for _, writer in clients:
                writer.write(content[50_000:])
            for reader, writer in clients:
                assert await read_response(reader) == (1, b"60000")
                writer.close()
            await until(lambda: not budget.used_bytes and not len(budget.buffers))

    run(main())


@pytest.mark.usefixtures("patient", "two_buffers")
def test_commits_and_nodes_pass_a_crowd_of_unfinished_small_writes(run):
    budget = MemoryBudget(MIB)

    async def main():
        async with serving(size_of, budget=budget) as server:
            clients = await unfinished(server, small_request(), count=30)
            await until(lambda: budget.is_short)
            for _ in range(5):  # More than there are buffers for them.
                reader, writer = await server.connect()
                clients.append((reader, writer))
                writer.write(small_request(ApiKey.OFFSET_COMMIT))
                assert await read_response(reader) == (1, b"60000")

            clients += await unfinished(server, small_request(ApiKey.METADATA), count=10)
            await until(lambda: len(budget._holders) + sum(map(len, budget._lines)) == 36)
            for content in (request(1), small_request(ApiKey.FETCH, client_id=b"broker-2")):
                reader, writer = await server.connect()
                clients.append((reader, writer))
                writer.write(content)
                assert (await read_response(reader))[0] == 1
            for _, writer in clients:
                writer.transport.abort()

    run(main())


@pytest.mark.usefixtures("two_buffers")
@pytest.mark.parametrize("size_bytes", [110, 3000, 5000, 70_000])
def test_pipelined_requests_arrive_whole_with_and_without_a_large_buffer(run, size_bytes):
    budget = MemoryBudget(MIB)
    payloads = [bytes([number]) * (size_bytes + number % 2) for number in range(40)]

    async def client(server):
        reader, writer = await server.connect()
        writer.write(b"".join(request(1, each, api_key=ApiKey.PRODUCE) for each in payloads))
        for payload in payloads:
            assert await read_response(reader) == (1, payload[-3:] + b"%d" % len(set(payload)))
        return writer

    def dispatch(context, body):
        return answer(context, bytes(body[-3:]) + b"%d" % len(set(bytes(body))))

    async def main():
        async with serving(dispatch, budget=budget) as server:
            for writer in await asyncio.gather(*(client(server) for _ in range(4))):
                writer.close()

    run(main())


def test_an_unfinished_request_of_a_pretended_node_is_counted_and_dropped(run, caplog):
    budget = MemoryBudget(MIB)

    async def main():
        async with serving(size_of, budget=budget) as server:
            clients = await unfinished(server, request(1, bytes(500_000), client_id=b"7"), count=6)
            await until(lambda: "has not sent the rest of its request" in caplog.text)
            for _, writer in clients:
                writer.transport.abort()

    run(main())


@pytest.mark.parametrize(
    ("setting", "memory_mib", "budget_mib"),
    [
        (None, 256, 48),
        (None, 2048, 384),
        (None, 64, 16),
        (None, 65536, 1024),
        (None, None, 48),
        (8 * MIB, 2048, 8),
    ],
)
def test_the_default_size_follows_the_memory(setting, memory_mib, budget_mib):
    budget = MemoryBudget(setting, lambda: memory_mib and memory_mib * MIB)
    assert budget.size_bytes_max == budget_mib * MIB


def test_the_size_adapts_as_soon_as_the_budget_is_used(run):
    async def main():
        memory_bytes = 768 * MIB
        budget = MemoryBudget(None, lambda: memory_bytes)
        memory_bytes //= 3
        account = memory_budget.Account(budget, object())
        account.add_response(MIB)
        assert budget.size_bytes_max == 48 * MIB
        account.close()

    run(main())


def test_a_crowd_gets_its_memory_over_several_turns_although_there_is_room(run):
    """Otherwise all would be received and appended in one turn, which blocks the event loop."""
    budget = MemoryBudget(1024 * MIB)
    per_turn = memory_budget.GRANTED_BYTES_PER_TURN // MIB

    async def main():
        accounts = [memory_budget.Account(budget, mock.Mock()) for _ in range(5 * per_turn)]
        admitted = [account.reserve_request(MIB, lambda: None) for account in accounts]
        assert sum(admitted) == per_turn
        for turn in range(2, 6):
            await asyncio.sleep(0)
            assert budget.used_bytes == turn * per_turn * MIB
        for account in accounts:
            account.close()

    run(main())
