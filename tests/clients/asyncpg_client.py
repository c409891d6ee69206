"""An application on asyncpg. tests/src/applications/mod.rs describes its arguments and output."""

import asyncio
import itertools
import sys
import time

import asyncpg
from settings import open_pool

# asyncpg has no common base class for a lost connection.
ERRORS = (OSError, asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, asyncpg.TargetServerAttributeNotMatched)


def report(outcome, worker, number, detail=""):
    print(outcome, worker, number, time.time_ns() // 1_000_000, repr(detail), flush=True)


async def transact(pool, worker, number, silence):
    try:
        async with pool.acquire() as connection, connection.transaction():
            await connection.execute("INSERT INTO commits VALUES ($1, $2, $3)", sys.argv[1], worker, number)
            await connection.execute("SELECT pg_sleep($1)", silence)
    except ERRORS as error:
        report("failed", worker, number, error)
    else:
        report("committed", worker, number)


async def work(pool, worker, silence):
    for number in itertools.count():
        await transact(pool, worker, number, silence)
        await asyncio.sleep(0.1)


async def main():
    pool = await open_pool()
    await asyncio.gather(*(work(pool, worker, float(silence)) for worker, silence in enumerate(sys.argv[2:])))


asyncio.run(main())
