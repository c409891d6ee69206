"""An application on psycopg. tests/src/applications/mod.rs describes its arguments and output."""

import itertools
import os
import sys
import threading
import time

import psycopg
from settings import pool


def report(outcome, worker, number, detail=""):
    os.write(1, f"{outcome} {worker} {number} {time.time_ns() // 1_000_000} {detail!r}\n".encode())


def transact(worker, number, silence):
    try:
        with pool.connection() as connection:
            connection.execute("INSERT INTO commits VALUES (%s, %s, %s)", (sys.argv[1], worker, number))
            connection.execute("SELECT pg_sleep(%s)", (silence,))
    except psycopg.Error as error:
        report("failed", worker, number, str(error))
    else:
        report("committed", worker, number)


def work(worker, silence):
    for number in itertools.count():
        transact(worker, number, silence)
        time.sleep(0.1)


threads = [threading.Thread(target=work, args=(worker, float(silence))) for worker, silence in enumerate(sys.argv[2:])]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
