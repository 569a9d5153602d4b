"""A site for the cluster of seats.py. Run: gunicorn --workers 4 --bind 127.0.0.1:9000 flask_seats:app"""

from flask import Flask
from seats import Seats

from zlayer_consensus import ConsensusError, DomainError, blocking

app = Flask(__name__)
client = blocking.ApplicationClient(Seats)


@app.post("/<seat>/<any(hold, buy):action>/<customer>")
def change(seat, action, customer):
    return {"result": client.propose((Seats.hold if action == "hold" else Seats.buy)(seat, customer))}


@app.get("/<seat>")
def read(seat):
    return {"customer": client.query(Seats.customer(seat))}


@app.errorhandler(DomainError)
def refuse(error):
    return {"error": str(error)}, 409


@app.errorhandler(ConsensusError)
def apologize(error):
    app.logger.error("%s", error)
    return {"error": "the seats are unavailable"}, 504 if error.may_have_happened else 503
