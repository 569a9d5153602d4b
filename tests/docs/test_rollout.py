"""``docs/deploy/rollout.sh`` deploys to a model of a StatefulSet, which has a clock of its own.

The model has the behaviour that Kubernetes 1.34 has shown. It does not interpret the script's JSONPath templates, so
try a change of those on a real cluster.
"""

from __future__ import annotations

import json
import os
import shlex
import signal
import socket
import subprocess
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec
import pytest

from tests import DOCS
from zlayer_consensus.status import ReleaseStatus

SCRIPT = DOCS / "deploy" / "rollout.sh"
COMMANDS = """
exec 3<&0
ask() { printf '%s\\n' "$*" >&3; read -r reply <&3; eval "$reply"; }
kubectl() { ask kubectl "$@"; }
sleep() { ask sleep "$@"; }
date() { ask date; }
. "$0"
"""
"""These commands send their arguments to the model, and run the shell code that comes back."""
LONG_AGO = -10_000


@dataclass(frozen=True)
class Release:
    """An image.

    :param fault: ``raises`` and ``differs`` for a state machine, ``fails`` for a class, or ``missing``.
    :param after: the seconds from a pod's start until the fault shows.
    :param below: the fault shows only in pods with a lower number.
    :param migrates: whether it has a migration that is not additive.
    :param start, digest: the seconds until a pod is ready, and from then until it has been compared.
    """

    name: str
    fault: str = ""
    after: int = 0
    below: int = 9
    migrates: bool = False
    start: int = 10
    digest: int = 0


OLD, NEW = Release("old"), Release("new")


@dataclass
class StatefulSet:
    """The pods, their controller, and what ``zconsensus status`` says about them."""

    manifest: Release
    pods: list[Release] = field(default_factory=lambda: [OLD] * 3)
    lost: set[int] = field(default_factory=set)
    """The pods whose machines are down."""
    saves_wrong_state: bool = False
    is_restarting: bool = False
    """Whether a container that crashes is running again when its log is read."""
    can_apply: bool = True
    min_ready_seconds: int = 40
    """Kubernetes leaves out the field if this is 0."""
    on_replacement: Callable[[], object] = lambda: None

    def __post_init__(self) -> None:
        self.now = self.most_down = 0
        self.partition = self.pods.index(self.pods[-1])
        self.revisions = [self.pods[0], self.pods[-1]]
        self.started = [LONG_AGO] * len(self.pods)
        self.replaced: list[str] = []
        self.has_wrong_state = False
        self.output = ""

    def fault(self, n: int) -> str:
        release = self.pods[n]
        return release.fault if n < release.below and self.now >= self.started[n] + release.after else ""

    def is_up(self, n: int, seconds: int = 0) -> bool:
        has_started = self.now >= self.started[n] + self.pods[n].start + seconds
        return has_started and n not in self.lost and self.fault(n) not in ("raises", "missing")

    def is_ready(self, n: int, seconds: int = 0) -> bool:
        has_quorum = 2 * sum(map(self.is_up, range(len(self.pods)))) > len(self.pods)
        return has_quorum and self.is_up(n, seconds) and (self.fault(n) != "fails" or self.pods[n].migrates)

    def replace(self, n: int) -> None:
        self.has_wrong_state |= self.saves_wrong_state and self.fault(n) == "differs"
        self.pods[n], self.started[n] = self.revisions[-1 if n >= self.partition else 0], self.now
        self.replaced.append(f"{n} {self.pods[n].name}")
        self.on_replacement()

    def advance(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now += 1
            for n in reversed(range(self.partition, len(self.pods))):
                if self.pods[n] != self.revisions[-1]:
                    self.replace(n)
                if not self.is_ready(n, self.min_ready_seconds):
                    break
            self.most_down = max(self.most_down, sum(not self.is_up(n) for n in range(len(self.pods))))

    def line(self, n: int) -> str:
        fault = self.fault(n)
        end = {"raises": "restarts=2 exit=9 CrashLoopBackOff", "missing": "restarts=0 exit= ImagePullBackOff"}
        return f"zconsensus-{n} {self.pods[n].name} ready={self.is_ready(n)} {end.get(fault, 'restarts=0 exit= ')}"

    def status(self, asked: int, options: list[str]) -> tuple[int, str]:
        numbers = range(len(self.pods))
        if not self.is_up(asked):
            return 1, ""
        faults = {self.fault(n) for n in numbers}
        is_compared = all(self.is_up(n, self.pods[n].digest) for n in numbers)
        if not all(map(self.is_up, numbers)) or ("--wait" in options and not is_compared):
            code = 14
            self.advance(int(options[-1]) if "--wait" in options else 0)
        else:
            code = 9 if "fails" in faults else 7 if "differs" in faults or self.has_wrong_state else 0
        if "--json" not in options:
            return code, ""
        migrations = ("rename",) if any(each.migrates for each in self.pods) else ()
        releases = [
            ReleaseStatus("id", migrated=migrations) if self.pods[n].migrates else ReleaseStatus("id", lacks=migrations)
            for n in filter(self.is_up, numbers)
        ]
        return code, msgspec.json.encode([{"cluster_id": "c", "release": each} for each in releases]).decode()

    def log(self, n: int, is_previous: bool) -> tuple[int, str]:
        if self.fault(n) != "raises":
            return (1, "") if is_previous else (0, "started")
        if self.is_restarting:
            return 0, "KeyError" if is_previous else "started"
        return 0, "unable to retrieve container logs" if is_previous else "KeyError"

    def kubectl(self, arguments: list[str]) -> tuple[int, object]:
        self.advance(1)
        match arguments:
            case ["get", "pods", *_]:
                return 0, "\n".join(map(self.line, range(len(self.pods))))
            case ["get", "statefulset/zconsensus", "-o", path]:
                return 0, {
                    ".spec.replicas": len(self.pods),
                    ".spec.minReadySeconds": self.min_ready_seconds or "",
                    ".metadata.generation": 1,
                    ".status.updateRevision": self.revisions[-1].name,
                    ".status.updatedReplicas": self.pods.count(self.revisions[-1]),
                }[path.removeprefix("jsonpath={").removesuffix("}")]
            case ["exec", pod, "-c", "node", "--", "zconsensus", "status", *options]:
                return self.status(int(pod[-1]), options)
            case ["logs", pod, *options]:
                return self.log(int(pod[-1]), "--previous" in options)
            case ["patch", "statefulset/zconsensus", "-p", patch]:
                self.partition = json.loads(patch)["spec"]["updateStrategy"]["rollingUpdate"]["partition"]
            case ["apply", "-f", "kubernetes.yaml"]:
                self.revisions += [self.manifest] * (self.manifest != self.revisions[-1])
                return int(not self.can_apply), ""  # it fails at another object
            case ["rollout", "undo", "statefulset/zconsensus"]:
                self.revisions.append(self.revisions[-2])
            case ["delete", "pods", "-l", "app=zconsensus"]:
                for n in range(len(self.pods)):
                    self.replace(n)
            case _:
                assert arguments[:2] == ["wait", "statefulset/zconsensus"]
        return 0, ""

    def execute(self, command: str, *arguments: str) -> tuple[int, object]:
        if command == "sleep":
            self.advance(sum(map(int, arguments)))
            return int(not arguments), ""
        return (0, self.now) if command == "date" else self.kubectl(list(arguments))

    def roll_out(self, **variables: str) -> int:
        """Run the script, and then let Kubernetes go on for an hour; return the script's exit code."""
        ours, theirs = socket.socketpair()
        command, environment = ["sh", "-c", COMMANDS, str(SCRIPT)], {"PATH": os.environ["PATH"], **variables}
        with theirs:
            self.process = subprocess.Popen(
                command, stdin=theirs.fileno(), stdout=subprocess.PIPE, env=environment, text=True
            )
        with self.process, ours, ours.makefile(encoding="utf-8") as requests:
            for request in requests:
                code, text = self.execute(*request.split())
                echoes = "".join(f"echo {shlex.quote(line)}; " for line in str(text).splitlines())
                ours.sendall(f"{echoes}return {code}\n".encode())
            self.output = self.process.communicate()[0]
        self.advance(3600)
        return self.process.wait()


def test_script_is_executable() -> None:
    assert os.access(SCRIPT, os.X_OK)


@pytest.mark.parametrize("size", [3, 5])
def test_good_release_replaces_one_pod_at_a_time(size: int) -> None:
    cluster = StatefulSet(NEW, [OLD] * size)
    assert cluster.roll_out() == 0
    assert cluster.replaced == [f"{n} new" for n in reversed(range(size))]
    assert (cluster.most_down, cluster.partition) == (1, 0)
    assert cluster.output.endswith("The release is deployed.\n")


def test_good_release_is_deployed_without_min_ready_seconds() -> None:
    cluster = StatefulSet(NEW, min_ready_seconds=0)
    assert (cluster.roll_out(), cluster.pods) == (0, [NEW] * 3)


@pytest.mark.slow
def test_default_timeout_allows_for_a_million_objects() -> None:
    assert StatefulSet(Release("new", start=120, digest=420)).roll_out() == 0


def test_slow_release_halts_the_rollout_and_the_next_run_completes_it() -> None:
    cluster = StatefulSet(Release("new", start=60, digest=60))
    assert cluster.roll_out(TIMEOUT="30") == 1
    assert cluster.replaced == ["2 new"]
    assert "raise TIMEOUT" in cluster.output
    assert cluster.roll_out() == 0
    assert (cluster.replaced, cluster.partition) == (["2 new", "1 new", "0 new"], 0)


@pytest.mark.parametrize(
    "release",
    [
        Release("new", "raises"),
        Release("new", "raises", after=45),
        Release("new", "differs"),
        Release("new", "differs", after=45),
        Release("new", "differs", digest=200),
        Release("new", "fails"),
        Release("new", "missing"),
    ],
    ids=lambda each: f"{each.fault} after {each.after + each.digest} s",
)
def test_bad_release_reaches_only_the_first_pod_and_is_rolled_back_before_the_timeout(release: Release) -> None:
    cluster = StatefulSet(release)
    assert cluster.roll_out() == 1
    assert (cluster.replaced, cluster.most_down, cluster.partition) == (["2 new", "2 old"], 1, 0)
    assert cluster.started[2] < release.digest + 120
    assert "was rolled back" in cluster.output
    assert ("ImagePullBackOff" in cluster.output) is (release.fault == "missing")


@pytest.mark.parametrize("is_restarting", [False, True])
def test_script_prints_the_exception_that_has_stopped_the_pod(is_restarting: bool) -> None:
    cluster = StatefulSet(Release("new", "raises"), is_restarting=is_restarting)
    cluster.roll_out()
    assert "The log of zconsensus-2:\nKeyError\n" in cluster.output


def test_member_that_still_differs_after_the_rollback_is_reported() -> None:
    cluster = StatefulSet(Release("new", "differs"), saves_wrong_state=True)
    assert cluster.roll_out() == 1
    assert cluster.output.endswith("kubectl delete pvc/data-zconsensus-2 pod/zconsensus-2\n")


@pytest.mark.parametrize(
    ("release", "replaced"),
    [
        pytest.param(Release("new", "fails", migrates=True), 1, id="migrated"),
        pytest.param(Release("new", "raises", after=20, migrates=True), 1, id="migrated and crashed"),
        pytest.param(Release("new", "differs", below=2), 2, id="at the second pod"),
        pytest.param(Release("new", "raises", below=1), 3, id="no pod has the former version"),
    ],
)
def test_rollout_is_halted_with_the_steps_if_going_back_may_be_unsafe(release: Release, replaced: int) -> None:
    cluster = StatefulSet(release)
    assert cluster.roll_out() == 1
    assert cluster.replaced == ["2 new", "1 new", "0 new"][:replaced]
    assert "cannot go back safely" in cluster.output
    assert '1. kubectl patch statefulset/zconsensus -p \'{"spec"' in cluster.output


def test_single_pod_does_not_go_back() -> None:
    cluster = StatefulSet(Release("new", "raises"), [OLD])
    assert (cluster.roll_out(), cluster.replaced) == (1, ["0 new"])


def test_script_does_not_go_back_while_a_second_member_is_down() -> None:
    cluster = StatefulSet(Release("new", "raises"))
    cluster.on_replacement = lambda: cluster.lost.add(1)
    assert (cluster.roll_out(), cluster.replaced) == (1, ["2 new"])


@pytest.mark.parametrize(
    "pods",
    [
        pytest.param([Release("old", "fails", migrates=True)] * 3, id="failed"),
        pytest.param([OLD, OLD, Release("untried")], id="halted"),
    ],
)
def test_script_does_not_go_back_to_a_release_that_has_not_passed(pods: list[Release]) -> None:
    cluster = StatefulSet(Release("new", "raises"), pods)
    assert (cluster.roll_out(), cluster.replaced) == (1, ["2 new"])


def test_script_does_not_go_back_from_a_release_that_it_has_not_deployed() -> None:
    release = Release("old", "differs", after=30 - LONG_AGO)
    cluster = StatefulSet(release, [release] * 3)
    cluster.revisions = [Release("older"), release]
    assert (cluster.roll_out(), cluster.replaced) == (1, [])


@pytest.mark.parametrize("bad", [1, 3])
def test_correction_is_deployed_over_a_failed_release(bad: int) -> None:
    cluster = StatefulSet(NEW, [OLD] * (3 - bad) + [Release("bad", "fails", migrates=True)] * bad)
    assert (cluster.roll_out(), cluster.replaced, cluster.most_down) == (0, ["2 new", "1 new", "0 new"], 1)


def test_correction_that_fails_too_reaches_no_further_pod() -> None:
    cluster = StatefulSet(Release("new", "fails", migrates=True), [OLD, OLD, Release("bad", "fails", migrates=True)])
    assert (cluster.roll_out(), cluster.replaced) == (1, ["2 new"])


def test_fix_is_deployed_while_only_the_pod_that_is_replaced_first_is_down() -> None:
    cluster = StatefulSet(NEW, [OLD, OLD, Release("bad", "raises")])
    assert (cluster.roll_out(), cluster.pods, cluster.most_down) == (0, [NEW] * 3, 1)


@pytest.mark.parametrize("crashed", [2, 3])
def test_fix_replaces_all_pods_at_once_after_apply_has_stopped_the_cluster(crashed: int) -> None:
    cluster = StatefulSet(NEW, [Release("old", "raises", below=crashed)] * 3)
    assert (cluster.roll_out(), cluster.pods, cluster.partition) == (0, [NEW] * 3, 0)
    assert "KeyError" in cluster.output


@pytest.mark.parametrize(
    "cluster",
    [
        pytest.param(StatefulSet(NEW, lost={1}), id="member down"),
        pytest.param(StatefulSet(NEW, lost={0, 1, 2}), id="all down for another reason"),
        pytest.param(StatefulSet(NEW, [Release("old", "raises", below=1)] * 3), id="one has stopped"),
        pytest.param(StatefulSet(NEW, [Release("old", "differs")] * 3), id="members differ"),
    ],
)
def test_nothing_is_deployed_to_an_unhealthy_cluster(cluster: StatefulSet) -> None:
    assert (cluster.roll_out(), cluster.replaced, cluster.partition) == (1, [], 0)
    assert "Nothing was deployed" in cluster.output


def test_manifest_that_is_applied_only_in_part_replaces_no_pod() -> None:
    cluster = StatefulSet(NEW, can_apply=False)
    assert (cluster.roll_out(), cluster.replaced) == (1, [])


def test_interrupted_script_leaves_the_rollout_halted_and_says_so() -> None:
    cluster = StatefulSet(NEW)
    cluster.on_replacement = lambda: cluster.process.send_signal(signal.SIGTERM)
    assert (cluster.roll_out(), cluster.replaced) == (1, ["2 new"])
    assert "The script was interrupted. The rollout is halted" in cluster.output
