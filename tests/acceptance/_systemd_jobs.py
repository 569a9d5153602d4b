"""Jobs of ``run_process`` in the unit that ``zconsensus init`` writes, under a real systemd."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

from ._machines import SOURCE, USER, Image, Machine, expect, shut_down, until, zconsensus
from ._slow_job import has_overlapped, starts

_PROGRAMS = (
    SOURCE / "examples" / "toolkit" / "scheduler.py",
    Path(__file__).with_name("_graceful_workers.py"),
    Path(__file__).with_name("_slow_job.py"),
)
_JOBS = ("job-1", "job-2")
_SETTINGS = """[Service]
Environment=WORKER=node-1 ZCONSENSUS_NODE__DATA_DIR=/var/lib/zconsensus
"""


def systemd_jobs(image: Image) -> None:
    """A job that takes time to stop, in a node under systemd, while another node's worker is free to take it over."""
    machine = _boot(image)
    machine.run("systemctl", "start", "zconsensus")
    for name in ("node-2", "node-3"):
        _start_beside(machine, name)
    until(lambda: _call(machine, "status", "--wait"))

    machine.run("systemctl", "stop", "node-3")  # so that node 1 gets a job
    for job in _JOBS:
        line = f"exec python3 /etc/zconsensus/_slow_job.py /backups/{job}"
        _call(machine, "propose", "Submit", json.dumps({"job": line}))
    job = until(lambda: _job_of("node-1"))
    _start_beside(machine, "node-3")
    until(lambda: _call(machine, "status", "--wait"))

    before = len(starts(job))
    machine.run("systemctl", "restart", "zconsensus")
    until(lambda: expect(len(starts(job)) > before, True))
    expect(has_overlapped(job), False)
    expect(json.loads(_call(machine, "query", "History")), [])

    # The kernel cannot be made to kill a job for lack of memory, because a container may have no memory controller.
    shown = machine.run("systemctl", "show", "--property=KillMode,OOMPolicy,NRestarts", "zconsensus")
    expect(sorted(shown.split()), ["KillMode=mixed", "NRestarts=0", "OOMPolicy=continue"])

    Path("jobs", "finish").touch()
    until(lambda: expect(_call(machine, "query", "History").count('"exit_code": 0'), len(_JOBS)))
    shut_down(machine, "poweroff")


def _boot(image: Image) -> Machine:
    """Start a machine with the files for three nodes on its loopback, and the unit for the first."""
    for program in _PROGRAMS:
        shutil.copy(program, ".")
    application = ("--application", "_graceful_workers:application")
    zconsensus("init", "cluster", *application, "node-1", "node-2", "node-3")
    zconsensus("init", "with-unit", *application, "node-1=10.0.0.1")  # only a node with a host gets one
    for program in _PROGRAMS:
        shutil.copy(program, "cluster/node-1")

    for path in ("data", "jobs", "units/zconsensus.service.d"):
        Path(path).mkdir(parents=True)
    shutil.copy("with-unit/node-1/zconsensus.service", "units")
    Path("units/zconsensus.service.d/test.conf").write_text(_SETTINGS, encoding="utf-8")
    subprocess.run(["chown", "-R", str(USER), "cluster", "data", "jobs"], check=True)

    mounts = {
        "/etc/zconsensus": "cluster/node-1",
        "/var/lib/zconsensus": "data",
        "/backups": "jobs",  # which the unit may write to
        "/srv/cluster": "cluster",
        "/usr/local/lib/systemd/system": "units",
    }
    machine = Machine(image, "node-1", 1, mounts={path: Path(source).resolve() for path, source in mounts.items()})
    until(lambda: machine.run("systemctl", "is-active", "multi-user.target"))
    return machine


def _start_beside(machine: Machine, name: str) -> None:
    options = [f"--unit={name}", "--uid=zconsensus", "--setenv=PYTHONPATH=/etc/zconsensus", f"--setenv=WORKER={name}"]
    node = f"/opt/zconsensus/bin/twistd -n --pidfile= zconsensus --config /srv/cluster/{name}/node.toml"
    machine.run("systemd-run", *options, *node.split())


def _call(machine: Machine, *arguments: str) -> str:
    return machine.run("/opt/zconsensus/bin/zconsensus", *arguments, "--config", "/etc/zconsensus/node.toml")


def _job_of(worker: str) -> Path:
    """Return the file of the job that a worker has started last."""
    paths = [Path("jobs", job) for job in _JOBS]
    found = [path for path in paths if [start.worker for start in starts(path)[-1:]] == [worker]]
    expect(len(found), 1)
    return found[0]
