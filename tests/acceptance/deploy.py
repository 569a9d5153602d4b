"""The ways to deploy a cluster that the documentation shows, tested on containers that stand in for machines.

``python -m tests.acceptance.deploy`` needs root, ``debootstrap`` with a mirror of Debian, and ``systemd-nspawn``, but
neither Docker nor Kubernetes: this program reads their files, and does what they would do.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import ssl
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from ._machines import SOURCE, Image, Machine, kill_machines, private_network, until

DEPLOY = SOURCE / "docs" / "deploy"
CONFIG = ("--config", "/etc/zconsensus/node.toml")
USER = 10001
KUBECTL = f"""
zconsensus() {{ {sys.executable} -m zlayer_consensus.cli "$@"; }}
kubectl() {{  # only for: kubectl create secret generic NAME --from-file=PATH …
    [ "$1" = create ] || return 0
    mkdir -p "secrets/$4" && find "${{5#*=}}" -type f -exec cp {{}} "secrets/$4" ';'
}}
"""


def zconsensus(*arguments: str) -> str:
    """Run a command on this machine; return what it prints."""
    command = [sys.executable, "-m", "zlayer_consensus.cli", *arguments]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def expect(found: object, expected: object) -> None:
    if found != expected:
        raise OSError(f"expected {expected!r}, not {found!r}")


def systemd(image: Image) -> None:
    """A node under systemd: the steps that ``zconsensus init`` prints, a crash, a renewal, a reboot, a backup."""
    image.run("/usr/sbin/userdel zconsensus && rm -r /var/lib/zconsensus")
    machine = Machine(image, "node-1", 1)
    until(lambda: machine.run("systemctl", "is-active", "multi-user.target"))
    steps = [line for line in zconsensus("init", "cluster", "node-1=10.0.0.1").splitlines() if line.startswith("  ")]
    commands = "\n".join(steps[:-2])
    print(commands, flush=True)
    for _ in range(2):  # they can be repeated
        start, copy = commands.split("\n")
        copy = copy.replace("ssh root@10.0.0.1", shlex.join(machine.command_inside("sh", "-c")))
        subprocess.run(["bash", "-c", f"{start}\n{copy}"], check=True)
    config = ("--config", "cluster/node-1/node.toml")
    zconsensus(*shlex.split(steps[-2])[1:])
    until(lambda: zconsensus("status", *config))
    zconsensus("put", "greeting", "hello", *config)

    machine.run("systemctl", "kill", "--signal=KILL", "zconsensus")
    until(lambda: expect(zconsensus("get", "greeting", *config), "hello"))

    before = ssl.get_server_certificate(("10.0.0.1", 8001))
    zconsensus("certs", "cluster", "node-1")
    shutil.copy("cluster/node-1/certificate.pem", image.root / "etc" / "zconsensus")
    until(lambda: expect(ssl.get_server_certificate(("10.0.0.1", 8001)) != before, True))
    expect(machine.run("systemctl", "show", "--value", "--property=NRestarts", "zconsensus"), "1\n")

    machine.run("install", "--directory", "--owner=zconsensus", "/backups")
    machine.run("sh", "-c", """printf '[backup]\\ndirectory = "/backups"\\n' >>/etc/zconsensus/node.toml""")
    machine.run("systemctl", "reboot")
    machine.wait()
    machine = Machine(image, "node-1", 1)
    until(lambda: expect(zconsensus("get", "greeting", *config), "hello"))
    until(lambda: machine.run("sh", "-c", "/srv/zconsensus/bin/zconsensus backup --verify /backups/*.backup"))
    machine.run("systemctl", "stop", "zconsensus")
    expect(machine.run("systemctl", "show", "--value", "--property=Result", "zconsensus"), "success\n")
    machine.run("systemctl", "poweroff")
    machine.wait()


def compose(image: Image) -> None:
    """The services of Compose, each with the files that ``zconsensus init`` makes for it."""
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text(encoding="utf-8"))["services"]
    printed = zconsensus("init", "cluster", "--compose", *services, "--token", "shop")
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
    print(machines[status[3]].run(*status[4:]), flush=True)
    for machine in machines.values():
        machine.stop()


def kubernetes(image: Image) -> None:
    """Run the pods of the StatefulSet with the documented Secrets. One pod is added later, and one loses its volume."""
    objects = {each["kind"]: each for each in yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text("utf-8"))}
    page = (SOURCE / "docs" / "howto" / "deploy.rst").read_text(encoding="utf-8")
    certificates, tokens = (
        next(block for block in re.findall(r"(?:^    .*\n)+", page, re.MULTILINE) if mark in block)
        for mark in ("zconsensus certs members", "mkdir -m 700 tokens")
    )
    subprocess.run(["bash", "-e", "-c", KUBECTL + certificates + tokens], check=True)

    names = [f"zconsensus-{ordinal}.members" for ordinal in range(4)]
    pods = [pod(image, objects, names, ordinal) for ordinal in range(3)]
    until(lambda: pods[0].run("zconsensus", "bootstrap", *CONFIG))
    for each in pods:
        until(lambda each=each: probe(objects, each))  # type: ignore[misc]
    expect(
        pods[0].run("sh", "-c", "ls /tls /members"),
        "/members:\n\n/tls:\nauthority.pem\ncertificate.pem\ncrl.pem\nkey.pem\n",
    )
    scrape(pods[1])

    configuration = objects["ConfigMap"]["data"]
    last = configuration["node.toml"].splitlines()[-2]
    fourth = last.replace("id = 3", "id = 4").replace("zconsensus-2", "zconsensus-3")
    configuration["node.toml"] = configuration["node.toml"].replace(last, f"{last}\n{fourth}")
    certificates = certificates.replace("zconsensus-2;", "zconsensus-3;")
    subprocess.run(["bash", "-e", "-c", KUBECTL + certificates], check=True)
    pods.append(pod(image, objects, names, 3))
    until(lambda: pods[0].run("zconsensus", "member", "add", "zconsensus-3", f"{names[3]}:7001", *CONFIG))

    pods[1].stop()
    shutil.rmtree(Path("zconsensus-1", "data"))
    pods[1] = pod(image, objects, names, 1)
    print(pods[0].run("zconsensus", "status", "--wait", *CONFIG), flush=True)
    for each in pods:
        each.stop()


def pod(image: Image, objects: Mapping[str, Any], names: Sequence[str], ordinal: int) -> Machine:
    """Start a pod of the StatefulSet as Kubernetes does."""
    spec = objects["StatefulSet"]["spec"]["template"]["spec"]
    name, group = f"zconsensus-{ordinal}", spec["securityContext"]["fsGroup"]
    volumes = [{"name": "data", "emptyDir": {}}, *spec["volumes"]]
    for volume in volumes:
        path_on_host = Path(name, volume["name"])
        path_on_host.mkdir(parents=True, exist_ok=True)
        if "secret" in volume:
            shutil.copytree(Path("secrets", volume["secret"]["secretName"]), path_on_host, dirs_exist_ok=True)
        elif "configMap" in volume:
            for file, text in objects["ConfigMap"]["data"].items():
                (path_on_host / file).write_text(text, encoding="utf-8")
        os.chown(path_on_host, 0, group)
        path_on_host.chmod(0o2777 if "emptyDir" in volume else 0o2755)
        for file in path_on_host.iterdir() if "emptyDir" not in volume else ():
            os.chown(file, 0, group)
            file.chmod(volume.get("secret", {}).get("defaultMode", 0o644) | 0o440)

    def start(container: Mapping[str, Any]) -> Machine:
        environment = {each["name"]: name for each in container.get("env", ())}  # each variable is the pod's name
        mounts = {each["mountPath"]: Path(name, each["name"]).resolve() for each in container["volumeMounts"]}
        command = container.get("command", image.command)
        return Machine(image, name, ordinal + 1, names, command, environment, mounts, group)

    for container in spec["initContainers"]:
        expect(start(container).wait(), 0)
    return start(spec["containers"][0])


def probe(objects: Mapping[str, Any], machine: Machine) -> None:
    """Ask a pod whether it is alive and ready, as Kubernetes does."""
    container = objects["StatefulSet"]["spec"]["template"]["spec"]["containers"][0]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    for name in ("livenessProbe", "readinessProbe"):
        get = container[name]["httpGet"]
        url = f"{get['scheme'].lower()}://{machine.address}:{ports[get['port']]}{get['path']}"
        urllib.request.urlopen(url, context=ssl._create_unverified_context()).close()


def scrape(machine: Machine) -> None:
    """Fetch the metrics as Prometheus does, by address and without checking the host name."""
    context = ssl.create_default_context(cafile="members/zconsensus-0/authority.pem")
    context.check_hostname = False
    token = Path("tokens", "prometheus").read_text(encoding="ascii").strip()
    request = urllib.request.Request(f"https://{machine.address}:8001/metrics")
    request.add_header("Authorization", f"Bearer {token}")
    urllib.request.urlopen(request, context=context).close()


def main() -> None:
    """Make the image, then deploy clusters."""
    with tempfile.TemporaryDirectory() as directory:
        image = Image(Path(directory, "root"), DEPLOY / "Containerfile")
        private_network()
        for scenario in (compose, kubernetes, systemd):
            print(f"\n--- {scenario.__doc__}", flush=True)
            path_on_host = Path(directory, scenario.__name__)
            path_on_host.mkdir()
            os.chdir(path_on_host)
            try:
                scenario(image)
            finally:
                kill_machines()


if __name__ == "__main__":
    main()
