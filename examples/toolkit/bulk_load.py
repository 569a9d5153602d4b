"""Loads a CSV file of names and prices into the catalog. Run it with: python bulk_load.py products.csv"""

import csv
import sys
from itertools import islice

from catalog import Product, Put, application

from zlayer_consensus import blocking


def load(client, lines):
    products = (Product(name, int(cents)) for name, cents in csv.reader(lines))
    while batch := list(islice(products, 100)):
        client.propose(Put(batch))


if __name__ == "__main__":
    with blocking.ApplicationClient(application) as client, open(sys.argv[1], newline="") as file:
        load(client, file)
