"""Runs the commands of the demo, ``twistd`` and ``zconsensus``, and shows each as you would type it."""

import os
import random
import socket
import subprocess
import sysconfig
import time
from contextlib import suppress
from pathlib import Path

TIMEOUT = 120  # seconds for each step; only a very busy machine needs more than a few


class DemoFailed(Exception):
    """Something did not happen as the demo says."""


def free_ports(count):
    """Return a range of unused ports. They are below those that the system gives to outgoing connections."""
    for first in random.sample(range(10_000, 20_000), 100):
        with suppress(OSError):
            for port in range(first, first + count):
                socket.create_server(("127.0.0.1", port)).close()
            return range(first, first + count)
    raise DemoFailed("there are no free ports on 127.0.0.1")


class LocalNodes:
    """The processes of up to four nodes, with their files in a directory. ``with`` kills those that are left."""

    def __init__(self, directory):
        self.directory = directory
        ports = free_ports(8)
        self.peer_ports = dict(enumerate(ports[:4], start=1))
        self.client_ports = dict(enumerate(ports[4:], start=1))
        self.processes = {}

        # Variables for a cluster of your own would override the files of these nodes.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ZCONSENSUS_")}
        # The programs are those of this virtual environment, and they import words.py from this folder.
        for name, folder in (("PATH", sysconfig.get_path("scripts")), ("PYTHONPATH", Path(__file__).resolve().parent)):
            environment[name] = os.pathsep.join(filter(None, [str(folder), environment.get(name)]))
        self._options = {"cwd": directory, "env": environment, "stdin": subprocess.DEVNULL}

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        for number in list(self.processes):
            self.kill(number)

    def client_address(self, number):
        return f"127.0.0.1:{self.client_ports[number]}"

    def run(self, command):
        """Run a command to its end, and return the lines of its output."""
        print("  $", command)
        done = subprocess.run(
            command.split(), capture_output=True, text=True, timeout=TIMEOUT, check=False, **self._options
        )
        if done.returncode != 0:
            raise DemoFailed(f"the command has ended with exit code {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.stdout.splitlines()

    def start(self, number):
        """Start a node, with the data that it has."""
        command = f"twistd -n --pidfile= zconsensus --config cluster/node-{number}/node.toml"
        print(f"  $ {command} >>node-{number}.log &")
        with open(self.directory / f"node-{number}.log", "ab") as log:
            self.processes[number] = subprocess.Popen(command.split(), stdout=log, stderr=log, **self._options)

    def stop(self, number):
        """Ask a node to shut down, and wait until it has."""
        print("  $ kill", self.processes[number].pid)
        self.processes[number].terminate()
        self.processes[number].wait(TIMEOUT)
        del self.processes[number]

    def kill(self, number):
        """End a node with SIGKILL, so that it can neither save anything nor notify the others."""
        self.processes[number].kill()
        self.processes.pop(number).wait()

    def wait_for(self, what, condition):
        """Wait until a function returns true. Give up early if a node has ended by itself."""
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            for number, process in self.processes.items():
                if (code := process.poll()) is not None:
                    raise DemoFailed(f"node-{number} has ended with exit code {code}, and node-{number}.log says why")
            if time.monotonic() > deadline:
                raise DemoFailed(f"waited {TIMEOUT} seconds for {what}")
            time.sleep(0.1)
