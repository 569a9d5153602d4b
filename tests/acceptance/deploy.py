"""The ways to deploy a cluster that the documentation shows, tested on containers that stand in for machines.

``python -m tests.acceptance.deploy`` needs root, ``debootstrap`` with a mirror of Debian, and
``systemd-nspawn``, but neither Docker nor Kubernetes: this program reads their files, and does what they would do.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import ssl
import subprocess
import tempfile
import urllib.error
import urllib.request
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

import yaml

from ._kubernetes import Kubernetes
from ._machines import (
    SOURCE,
    USER,
    WAIT_TIMEOUT,
    Image,
    Machine,
    expect,
    kill_machines,
    private_network,
    shut_down,
    until,
    zconsensus,
)
from ._systemd_jobs import systemd_jobs

_T = TypeVar("_T")

DEPLOY = SOURCE / "docs" / "deploy"
EXAMPLES = SOURCE / "examples" / "toolkit"
APPLICATION = "stock_v2:application"
CONTAINERFILE = f"""FROM zconsensus
COPY examples/toolkit/stock_v2.py /srv/application/
ENV PYTHONPATH=/srv/application
ENV ZCONSENSUS_NODE__APPLICATION={APPLICATION}
"""
"""An image with an application, as the manual builds it."""


def systemd(image: Image) -> None:
    """A node under systemd: the steps that ``zconsensus init`` prints, a crash, a renewal, a reboot, a backup."""
    image.run("/usr/sbin/userdel zconsensus && rm -r /var/lib/zconsensus")
    machine = Machine(image, "node-1", 1)
    until(lambda: machine.run("systemctl", "is-active", "multi-user.target"))
    printed = zconsensus("init", "cluster", "--application", APPLICATION, "node-1=10.0.0.1")
    shutil.copy(EXAMPLES / "stock_v2.py", "cluster/node-1")
    steps = [line for line in printed.splitlines() if line.startswith("  ")]
    commands = "\n".join(steps[:-2])
    print(commands, flush=True)
    for _ in range(2):  # they can be repeated
        start, copy = commands.split("\n")
        copy = copy.replace("ssh root@10.0.0.1", shlex.join(machine.command_inside("sh", "-c")))
        subprocess.run(["bash", "-c", f"{start}\n{copy}"], check=True)
    config = ("--config", "cluster/node-1/node.toml")
    until(lambda: zconsensus(*shlex.split(steps[-2])[1:]))
    until(lambda: zconsensus("status", *config))
    zconsensus("propose", "Add", '{"item": "apple", "count": 3}', *config)

    def has_apples() -> None:
        expect(zconsensus("query", "Count", '{"item": "apple"}', *config), "3\n")

    machine.run("systemctl", "kill", "--signal=KILL", "zconsensus")
    until(has_apples)

    before = ssl.get_server_certificate(("10.0.0.1", 8001))
    zconsensus("certs", "cluster", "node-1")
    shutil.copy("cluster/node-1/certificate.pem", image.root / "etc" / "zconsensus")
    until(lambda: expect(ssl.get_server_certificate(("10.0.0.1", 8001)) != before, True))
    expect(machine.run("systemctl", "show", "--value", "--property=NRestarts", "zconsensus"), "1\n")

    machine.run("install", "--directory", "--owner=zconsensus", "/backups")
    machine.run("sh", "-c", """printf '[backup]\\ndirectory = "/backups"\\n' >>/etc/zconsensus/node.toml""")
    shut_down(machine, "reboot")
    machine = Machine(image, "node-1", 1)
    until(has_apples)
    until(lambda: machine.run("sh", "-c", "/opt/zconsensus/bin/zconsensus backup --verify /backups/*.backup"))
    machine.run("systemctl", "stop", "zconsensus")
    expect(machine.run("systemctl", "show", "--value", "--property=Result", "zconsensus"), "success\n")
    shut_down(machine, "poweroff")


def compose(image: Image) -> None:
    """The services of Compose, each with the files that ``zconsensus init`` makes for it."""
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text(encoding="utf-8"))["services"]
    printed = zconsensus("init", "cluster", "--application", APPLICATION, "--compose", *services, "--token", "shop")
    chown, _, bootstrap, status = (shlex.split(line) for line in printed.splitlines() if line.startswith("  "))
    subprocess.run(chown[1:], check=True)
    machines = {}
    for number, (name, service) in enumerate(services.items(), 1):
        mounts = {}
        for volume in service["volumes"]:
            path_on_host, path, *_ = volume.split(":")
            mounts[path] = Path(path_on_host).resolve()
            if not path_on_host.startswith("."):  # a new volume has the owner and the mode of the image's directory
                shutil.copytree(image.root / path[1:], path_on_host)
                shutil.chown(path_on_host, USER)
        machines[name] = Machine(image, name, number, services, image.command, mounts=mounts)
    until(lambda: machines[bootstrap[3]].run(*bootstrap[4:]))
    for name, service in services.items():
        until(lambda name=name, test=service["healthcheck"]["test"]: machines[name].run(*test[1:]))  # type: ignore[misc]
    print(until(lambda: machines[status[3]].run(*status[4:])), flush=True)
    for machine in machines.values():
        machine.terminate()
    for machine in machines.values():
        expect(machine.wait(), 0)


def kubernetes(site: Site) -> None:
    """A web server with an embedded node in the pods of the StatefulSet, through the steps of the manual."""
    first_start(site)
    site.deploy_a_migration()
    grow(site)
    shrink(site)
    grow(site)
    site.cluster.lose_volumes("zconsensus-1")
    site.check(voters=5)
    lose_all_volumes(site)


class Site:
    """The stock of ``examples/toolkit/fastapi_stock.py`` in all pods. A subclass can run another counter."""

    path = "/apple/1"
    """Where a POST adds one."""
    migrated_application = "stock_v3:application"

    def __init__(self, image: Image) -> None:
        self.image = image
        self.cluster = Kubernetes(image)
        self.least = self.most = 0
        """The count is between these. They differ by the additions whose outcome is unknown."""

    def request(self, pod: str) -> int:
        """Ask a pod to add one, and return the count in its response."""
        request = urllib.request.Request(f"http://{self.cluster.pods[pod].address}:9000{self.path}", method="POST")
        with urllib.request.urlopen(request, timeout=WAIT_TIMEOUT) as response:
            return int(response.read())

    def add(self, pod: str) -> None:
        """Add one at a pod, which must have every earlier addition."""

        def attempt() -> int:
            self.most += 1
            return self.request(pod)

        count = until(attempt)
        if not self.least < count <= self.most:
            raise SystemExit(f"{pod} has counted {count}, and not {self.least + 1} to {self.most}")
        self.least = count

    def check(self, voters: int) -> None:
        """Wait until the cluster is healthy, with just these voters, and use every pod."""
        self.cluster.wait_for("readinessProbe")
        until(lambda: self.cluster.shell("kubectl exec service/zconsensus -- zconsensus status --wait"))

        def roles() -> list[str]:
            members = json.loads(fetch(self.cluster.pods["zconsensus-0"], "/v1/members", "operator"))["members"]
            return [each["role"] for each in members]

        until(lambda: expect(roles(), ["voter"] * voters))
        for pod in self.cluster.pods:
            self.add(pod)

    def roll_out(self) -> None:
        """Roll out a new image as a StatefulSet does. The other pods go on serving."""
        for pod, old in reversed(list(self.cluster.pods.items())):
            self.cluster.restart(pod)
            expect(old.wait(), 0)
            self.cluster.wait_for("readinessProbe")
            self.add("zconsensus-0")
        self.check(voters=3)

    def deploy_a_migration(self) -> None:
        """Deploy version 3 of the stock. Every pod converts its state, and keeps the count."""
        modules = self.image.root / "srv" / "site"
        for directory in (modules, Path.cwd()):  # the second is for zconsensus restore
            shutil.copy(EXAMPLES / "stock_v2.py", directory)
            shutil.copy(EXAMPLES / "stock_v3.py", directory)
        program = modules / "fastapi_stock.py"
        program.write_text(edit(program.read_text("utf-8"), "from stock_v2 ", "from stock_v3 "), "utf-8")
        self.image.environment["ZCONSENSUS_NODE__APPLICATION"] = self.migrated_application
        self.roll_out()

        def versions() -> list[int]:
            statuses = [json.loads(fetch(pod, "/v1/status", "operator")) for pod in self.cluster.pods.values()]
            return [each["applied_version"] for each in statuses]

        until(lambda: expect(versions(), [3, 3, 3]))
        self.check(voters=3)


def manual(mark: str) -> str:
    """Return the first commands in ``containers.rst`` that contain a text."""
    page = (SOURCE / "docs" / "operate" / "containers.rst").read_text(encoding="utf-8")
    return next(str(block) for block in re.findall(r"(?:^    .*\n)+", page, re.MULTILINE) if mark in block)


def edit(text: str, old: str, new: str) -> str:
    """Replace a text that has to be there."""
    if old not in text:
        raise SystemExit(f"{old!r} is not in: {text}")
    return text.replace(old, new)


def write_base(pods: int) -> None:
    """Write the folder ``kubernetes`` for this number of pods, with a short probation."""
    base = shutil.copytree(DEPLOY / "kubernetes", Path("kubernetes"), dirs_exist_ok=True)
    resources = (base / "resources.yaml").read_text(encoding="utf-8")
    (base / "resources.yaml").write_text(edit(resources, "replicas: 3", f"replicas: {pods}"), encoding="utf-8")

    config = (base / "node.toml").read_text(encoding="utf-8")
    [third] = re.findall(r".*id = 3,.*\n", config)
    entries = [edit(third, "id = 3", f"id = {n + 1}").replace("-2", f"-{n}") for n in range(2, pods)]
    config = edit(config, third, "".join(entries))
    config = edit(config, "[raft]\n", "[raft]\nprobation = 3\n")
    (base / "node.toml").write_text(config, encoding="utf-8")


def first_start(site: Site) -> None:
    write_base(pods=3)
    site.cluster.shell(manual("zconsensus certs members") + manual("zconsensus bootstrap --config /etc"))
    site.check(voters=3)
    pod = site.cluster.pods["zconsensus-1"]
    files = "/members:\n\n/tls:\nauthority.pem\ncertificate.pem\ncrl.pem\nkey.pem\n"
    expect(pod.run("sh", "-c", "ls /tls /members"), files)
    fetch(pod, "/metrics", "prometheus")


def grow(site: Site) -> None:
    """Add two pods. The second time, their names are those of removed members."""
    write_base(pods=5)
    certificates = edit(manual("zconsensus certs members"), "-0 zconsensus-1 zconsensus-2;", "-3 zconsensus-4;")
    apply, wait, add = manual("member add").split("\n", 2)
    site.cluster.shell(f"{certificates}{apply}\n{wait}")
    for pod in ("zconsensus-3", "zconsensus-4"):
        until(partial(site.cluster.shell, edit(add, "zconsensus-3", pod)))  # an election can interrupt it
    site.check(voters=5)


def shrink(site: Site) -> None:
    """Remove two pods. A web server ends with the exit code of its node, although it is process 1."""
    for number in (4, 3):
        pod = f"zconsensus-{number}"
        until(partial(remove_member, site, pod))
        expect(site.cluster.pods[pod].wait(), 8)
        write_base(pods=number)
        site.cluster.shell(edit(manual("delete pvc data-"), "zconsensus-3", pod))
    site.check(voters=3)


def remove_member(site: Site, pod: str) -> None:
    """Remove the member of a pod, unless an attempt that an election has interrupted has done so."""
    members = json.loads(fetch(site.cluster.pods["zconsensus-0"], "/v1/members", "operator"))["members"]
    if any(each["name"] == pod for each in members):
        site.cluster.shell(edit(manual("member remove"), "zconsensus-3", pod))


def lose_all_volumes(site: Site) -> None:
    """The pods wait, and serve nothing, until a backup is restored."""
    cluster = site.cluster
    until(lambda: cluster.shell(manual("zconsensus backup - ")))
    saved = site.least, site.most
    site.add("zconsensus-0")  # this one is lost

    cluster.lose_volumes(*cluster.pods)
    cluster.wait_for("livenessProbe")
    until(lambda: expect(refusal(lambda: site.request("zconsensus-0")), 503))
    for pod in cluster.pods:
        expect(refusal(partial(cluster.probe, pod, "readinessProbe")), 503)
        expect(json.loads(fetch(cluster.pods[pod], "/v1/status", "operator"))["cluster_id"], "")

    steps = edit(manual("zconsensus restore"), "0 1 2", "0 1 2 3 4")
    more = (f"--member {n + 1}=zconsensus-{n}.members:7001,zconsensus-{n}.members:8001,zconsensus-{n}" for n in (3, 4))
    steps = edit(steps, "--yes", f"--yes --application {site.migrated_application} {' '.join(more)}")
    cluster.shell(edit(steps, "zconsensus-1 zconsensus-2", "zconsensus-1 zconsensus-2 zconsensus-3 zconsensus-4"))
    site.least, site.most = saved
    site.check(voters=5)


def refusal(request: Callable[[], object]) -> int | None:
    """Return the HTTP status with which a request fails, or None if it succeeds."""
    try:
        request()
    except urllib.error.HTTPError as error:
        return error.code
    return None


def fetch(machine: Machine, path: str, client: str) -> bytes:
    """Call a pod's node as Prometheus does, by address and without checking the host name."""
    context = ssl.create_default_context(cafile="members/zconsensus-0/authority.pem")
    context.check_hostname = False
    token = Path("tokens", client).read_text(encoding="ascii").strip()
    request = urllib.request.Request(f"https://{machine.address}:8001{path}")
    request.add_header("Authorization", f"Bearer {token}")
    with urllib.request.urlopen(request, timeout=WAIT_TIMEOUT, context=context) as response:
        return bytes(response.read())


def run(directory: str, scenario: Callable[[_T], None], subject: _T) -> None:
    """Run a scenario in a new directory within another, and end its machines."""
    print(f"\n--- {scenario.__doc__}", flush=True)
    path_on_host = Path(directory, scenario.__name__)
    path_on_host.mkdir()
    os.chdir(path_on_host)
    try:
        scenario(subject)
    finally:
        kill_machines()


def main() -> None:
    """Make the images, then deploy clusters."""
    with tempfile.TemporaryDirectory() as directory:
        image = Image(Path(directory, "root"), DEPLOY / "Containerfile")
        containerfile = Path(directory, "Containerfile")
        containerfile.write_text(CONTAINERFILE, encoding="utf-8")
        stock = image.extended(containerfile)
        site = image.extended(DEPLOY / "Containerfile.fastapi")
        private_network()
        run(directory, compose, stock)
        run(directory, kubernetes, Site(site))
        run(directory, systemd_jobs, image)
        run(directory, systemd, image)


if __name__ == "__main__":
    main()
