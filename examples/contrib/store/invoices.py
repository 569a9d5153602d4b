"""Prints an invoice number for each line of its input. However many of these run, no number is used twice."""

import sys

from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import blocking

with blocking.KeyValueClient() as client:
    for customer in sys.stdin:
        with client.lock("invoices") as lock:
            last = client.get("last-invoice")
            number = int(last.value) + 1 if last else 1
            if client.txn([lock.guard], [kv.Put("last-invoice", str(number))]).succeeded:
                print(number, customer.strip(), flush=True)
