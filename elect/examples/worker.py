#!/usr/bin/env python3
"""A worker that works only while its machine leads. Start it on every machine:

    elect run billing -- python3 worker.py
"""

import os
import signal
import time

stopping = False


def stop(signum, frame):
    """Handles SIGTERM, which means a shutdown, a transfer, or that the leadership is about to be lost.

    In the last case, SIGKILL follows after --grace.
    """
    global stopping
    stopping = True


def leading():
    """Does what `elect check` does, without starting a process. Correct even if this process was just paused."""
    try:
        with open(os.environ["ELECT_DEADLINE_FILE"]) as deadline:
            return time.clock_gettime_ns(time.CLOCK_BOOTTIME) < int(deadline.read())
    except OSError:
        return False


def charge_next_invoice(token):
    """Your work goes here.

    This process can die between a charge and its record, so send an idempotency key that names the service and
    the invoice. Record the payment in a transaction that rejects lower tokens. See docs/guide/payments.md.
    """
    print(f"{os.environ['ELECT_ID']} charges an invoice with token {token}", flush=True)
    time.sleep(0.2)


signal.signal(signal.SIGTERM, stop)
while not stopping and leading():
    charge_next_invoice(int(os.environ["ELECT_TOKEN"]))
print("stopped between two invoices", flush=True)
