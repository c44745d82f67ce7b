"""A candidate of kazoo's Election recipe.

Arguments: servers, path, id, session timeout in milliseconds.

As kazoo's documentation recommends, a listener hears of the connection: while it is suspended there are no acts, and once it
is lost the leadership has ended.
"""

import logging
import signal
import sys
import threading
import time

from kazoo.client import KazooClient, KazooState

servers, path, me, session_ms = sys.argv[1:]
logging.basicConfig(level=logging.WARNING)
client = KazooClient(hosts=servers, timeout=int(session_ms) / 1000)
connected = threading.Event()
lost = threading.Event()
stopped = threading.Event()


def hear(state):
    if state == KazooState.CONNECTED:
        connected.set()
        return
    connected.clear()
    if state == KazooState.LOST:
        lost.set()


def lead():
    print("leads", flush=True)
    at = time.monotonic_ns()
    while not stopped.is_set() and not lost.is_set():
        if connected.is_set():
            print(at, flush=True)
        time.sleep(0.005)
        at = time.monotonic_ns()


signal.signal(signal.SIGINT, lambda *_: stopped.set())
client.add_listener(hear)
client.start()
election = client.Election(path, me)
while not stopped.is_set():
    lost.clear()
    try:
        election.run(lead)
    except Exception as error:
        logging.warning("%r", error)
        time.sleep(0.1)
client.stop()
