"""The two ends of the pipeline in pipeline.rs, on Qpid Proton.

Usage: pipeline.py URL... Each number on standard input permits that many sends. At the end of the input, the program
waits until the pipeline is empty. It prints `confirmed NUMBER` or `unknown NUMBER` for each send, and `arrived NUMBER`
when a message reaches the last stage.

A fault may only end a connection. A rejected send or commit and a detached link fail the program.
"""

import itertools
import os
import sys
import threading
import time
import traceback

from proton import ConnectionException, Message
from proton.handlers import TransactionHandler
from proton.utils import BlockingConnection, ConnectionClosed

PRODUCER = 20
TIMEOUT_SECONDS = 3600

committed = set()


def report(event, number):
    # One write, because two threads report.
    os.write(1, f"{event} {number}\n".encode())


def with_failover(work):
    """Calls `work` with a connection to each member in turn, until it returns."""
    for url in itertools.cycle(sys.argv[1:]):
        try:
            return work(BlockingConnection(url, timeout=TIMEOUT_SECONDS, allowed_mechs="ANONYMOUS"))
        except ConnectionClosed as error:
            if error.condition != "amqp:connection:forced":
                raise
        except ConnectionException:
            pass
        time.sleep(0.1)


def numbers_to_send():
    numbers = itertools.count(1)
    for line in sys.stdin:
        yield from itertools.islice(numbers, int(line))
    # The pipeline is empty once its newest message has left. If that stays in doubt, another
    # message follows.
    for number in numbers:
        yield number
        for _ in range(200):
            if number in committed:
                return
            time.sleep(0.05)


def produce(connection, numbers):
    sender = connection.create_sender("pipeline.java")
    for number in numbers:
        try:
            sender.send(Message(body=f"<{PRODUCER}:{number}>" * 40, durable=True))
        except ConnectionException:
            report("unknown", number)
            raise
        report("confirmed", number)


class Outcome(TransactionHandler):
    is_committed = False

    def on_transaction_committed(self, event):
        self.is_committed = True

    def on_transaction_commit_failed(self, event):
        raise AssertionError(f"the coordinator rejected a request: {event.delivery.remote.condition}")

    on_transaction_declare_failed = on_transaction_commit_failed


def forward(connection):
    receiver = connection.create_receiver("pipeline.amqp", credit=10)
    sender = connection.create_sender("pipeline.end")
    while True:
        body = receiver.receive().body
        number = int(body[body.index(":") + 1 : body.index(">")])
        report("arrived", number)
        outcome = Outcome()
        transaction = connection.container.declare_transaction(connection.conn, outcome, settle_before_discharge=True)
        connection.wait(lambda: transaction.id is not None)
        transaction.accept(receiver.fetcher.unsettled.popleft())
        sent = transaction.send(sender.link, Message(body=body, durable=True))
        # Proton can write a commit before the work on other links.
        connection.wait(lambda: sent.settled)
        sent.settle()
        transaction.commit()
        connection.wait(lambda: outcome.is_committed)
        committed.add(number)


def fail(thread):
    traceback.print_exception(thread.exc_value)
    os._exit(1)


threading.excepthook = fail
threading.Thread(target=with_failover, args=[forward], daemon=True).start()
unsent = numbers_to_send()
with_failover(lambda connection: produce(connection, unsent))
os._exit(0)
