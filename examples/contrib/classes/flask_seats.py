"""A site for the cluster of seats.py. Run: gunicorn --workers 4 --bind 127.0.0.1:9000 flask_seats:app"""

from flask import Flask
from seats import Seats

import zlayer_consensus as zc
from zlayer_consensus import blocking

app = Flask(__name__)
client = blocking.ApplicationClient(Seats)


@app.post("/<seat>/<any(hold, buy):action>/<customer>")
def change(seat, action, customer):
    return {"result": client.propose((Seats.hold if action == "hold" else Seats.buy)(seat, customer))}


@app.get("/<seat>")
def read(seat):
    return {"customer": client.query(Seats.customer(seat))}


@app.errorhandler(zc.DomainError)
def refuse(error):
    return {"error": str(error)}, 409


@app.errorhandler(zc.TemporaryError)
@app.errorhandler(zc.IndeterminateError)
def apologize(error):
    app.logger.error("%s", error)
    return {"error": "the seats are unavailable"}, 503 if isinstance(error, zc.TemporaryError) else 504
