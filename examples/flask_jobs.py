"""A site for the cluster of jobs.py. Run: gunicorn --workers 4 --bind 127.0.0.1:9000 flask_jobs:app"""

from flask import Flask
from jobs import Jobs

from zlayer_consensus import blocking

app = Flask(__name__)
client = blocking.ApplicationClient(Jobs)


@app.post("/<body>")
def add(body):
    return {"id": client.propose(Jobs.add(body))}
