"""A site for the cluster of stock_v2.py. Run: gunicorn --workers 4 --bind 127.0.0.1:9000 flask_stock:app"""

from flask import Flask
from stock_v2 import Add, Count, application

import zlayer_consensus as zc
from zlayer_consensus import blocking

app = Flask(__name__)
client = blocking.ApplicationClient(application)


@app.post("/<item>/<int(signed=True):count>")
def add(item, count):
    return {"count": client.propose(Add(item, count))}


@app.get("/<item>")
def read(item):
    return {"count": client.query(Count(item))}


@app.errorhandler(zc.DomainError)
def refuse(error):
    return {"error": str(error)}, 409


@app.errorhandler(zc.TemporaryError)
@app.errorhandler(zc.IndeterminateError)
def apologize(error):
    app.logger.error("%s", error)
    return {"error": "the stock is unavailable"}, 503 if isinstance(error, zc.TemporaryError) else 504
