"""A Kubernetes control plane on three nodes, checked through its API while the store's members fail or restart.

The API server serves config maps from a cache, which one watch of the store keeps up to date. Every request for secrets
goes to the store. So most checks run for both kinds.
"""

from __future__ import annotations

import itertools
import os
import signal
import ssl
import threading
import time
from base64 import b64encode
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from tests.acceptance._harness import STEADY_TIMEOUTS
from tests.contrib.kits.real_nodes.clusters import Store
from tests.kits.real_nodes.clusters import HOST, Etcd, HttpCluster
from zlayer_consensus.tls import CertificateAuthority

from ._control_plane import EVENT_SECONDS, ControlPlane, Object, Refused
from ._environment import Failed, expect, until

NAMESPACES = "/api/v1/namespaces"
CONFIG_MAPS, SECRETS, PODS, EVENTS = (
    f"{NAMESPACES}/shop/{kind}" for kind in ("configmaps", "secrets", "pods", "events")
)
BOTH_KINDS = (CONFIG_MAPS, SECRETS)
DEPLOYMENTS = "/apis/apps/v1/namespaces/shop/deployments"
BOOKS = "/apis/compat.example/v1/namespaces/shop/books"
DATA = {"word": "aGVsbG8="}
"""Valid for both kinds."""
MANY, LARGE = 10_000, 80
"""The numbers of small objects, and of those of 1 MB, in the large run."""


def revision_of(found: Object) -> int:
    return int(found["metadata"]["resourceVersion"])


def names_in(listed: Object) -> list[str]:
    return [each["metadata"]["name"] for each in listed["items"]]


def read_pages(api: ControlPlane, path: str, first: Object, limit: int) -> list[str]:
    """Return the names in the first page of a list, and in all further ones."""
    names, page = names_in(first), first
    while page["metadata"].get("continue"):
        page = api.call("GET", path, None, **{"limit": limit, "continue": page["metadata"]["continue"]})
        names += names_in(page)
    return names


# Checks of the API server alone


def check_health(api: ControlPlane) -> None:
    """The API server waits only briefly for these responses of the store."""
    until("the store is healthy", lambda: api.status("GET", "/livez/etcd") == 200)
    until("the store has a size", lambda: api.metric("apiserver_storage_size_bytes") > 0)


def check_conflicts(api: ControlPlane) -> None:
    for kind in BOTH_KINDS:
        path, created = f"{kind}/a", api.create(kind, "a")
        expect("a second creation", api.status("POST", kind, {"metadata": {"name": "a"}}), 409)
        updated = api.call("PUT", path, created | {"data": DATA})
        expect("an update raises the revision", revision_of(updated) > revision_of(created), True)
        expect("an update of the old object", api.status("PUT", path, created), 409)
        condition = {"preconditions": {"resourceVersion": str(revision_of(created))}}
        expect("a deletion of the old object", api.status("DELETE", path, condition), 409)
        expect("the object", api.call("GET", path), updated)
        expect("a deletion and a read", [api.status("DELETE", path), api.status("GET", path)], [200, 404])


def check_largest_secrets(api: ControlPlane) -> None:
    """Together they exceed the size of a page, and of a message that gRPC's clients accept by default."""
    values = [b64encode(os.urandom(1 << 20)).decode() for _ in range(6)]
    for number, value in enumerate(values):
        api.create(SECRETS, f"large-{number}", data={"value": value})
    for limit in (0, 100):
        listed = api.call("GET", SECRETS, limit=limit)
        expect("the list has the values", [each["data"]["value"] for each in listed["items"]] == values, True)
    api.call("DELETE", SECRETS)


def check_pages(api: ControlPlane) -> None:
    names = [f"item-{letter}" for letter in "abcdefghijklmnopqrst"]
    for kind in BOTH_KINDS:
        for name in names:
            api.create(kind, name)
        first = api.call("GET", kind, limit=7)
        expect("the number of remaining items", first["metadata"].get("remainingItemCount"), 13)
        api.create(kind, "item-z")
        api.call("DELETE", f"{kind}/item-k")
        expect("the pages, despite later writes", read_pages(api, kind, first, 7), names)
        exact = api.call("GET", kind, resourceVersionMatch="Exact", resourceVersion=revision_of(first))
        expect("the list at a past revision", names_in(exact), names)
        api.call("DELETE", kind)


def check_watches(api: ControlPlane) -> None:
    """Two events are in the past, and one is not. The object of a deletion comes from ``prev_kv``."""
    for kind in BOTH_KINDS:
        before = revision_of(api.call("GET", kind))
        api.create(kind, "a")
        api.call("PATCH", f"{kind}/a", {"data": DATA})
        events = ((change, found.get("data")) for change, found in api.watch(kind, before))
        expect("the past events", list(itertools.islice(events, 2)), [("ADDED", None), ("MODIFIED", DATA)])
        api.call("DELETE", f"{kind}/a")
        expect("the next event", next(events, None), ("DELETED", DATA))


def check_lists_from_the_cache(api: ControlPlane, has_progress: bool) -> None:
    """After a write to another kind, only a report of progress tells the cache that it is up to date."""
    metric, rounds = "apiserver_watch_cache_consistent_read_total", 10
    served = {"resource": "configmaps", "success": "true", "fallback": "false"}
    before = api.metric(metric, **served)
    fallbacks = api.metric(metric, fallback="true")
    for count in range(1, rounds + 1):
        written = [api.create(kind, f"item-{count}") for kind in BOTH_KINDS]
        listed = api.call("GET", CONFIG_MAPS)
        expect("the length of the list", len(listed["items"]), count)
        expect("the list is as new as the last write", revision_of(listed) >= revision_of(written[-1]), True)
    expect("lists for which the cache got no progress", api.metric(metric, fallback="true") - fallbacks, 0)
    expect("the cache has served the lists", api.metric(metric, **served) >= before + rounds, has_progress)
    for kind in BOTH_KINDS:
        api.call("DELETE", kind)


def check_expiry_of_events(api: ControlPlane) -> None:
    started = time.monotonic()
    event = api.create(EVENTS, "a", involvedObject={"namespace": "shop", "kind": "Secret", "name": "a"})
    expect("what happens to an event", next(api.watch(EVENTS, revision_of(event)), ("nothing",))[0], "DELETED")
    expect("it has lasted its time", time.monotonic() - started >= EVENT_SECONDS, True)
    expect("a read of it", api.status("GET", f"{EVENTS}/a"), 404)


def check_custom_resources(api: ControlPlane) -> None:
    schema = {"type": "object", "properties": {"text": {"type": "string"}}}
    version = {"name": "v1", "schema": {"openAPIV3Schema": schema}, "served": True, "storage": True}
    names = {"kind": "Book", "plural": "books"}
    spec = {"group": "compat.example", "names": names, "versions": [version], "scope": "Namespaced"}
    api.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "books.compat.example", spec=spec)
    until("the custom resource is served", lambda: api.status("GET", BOOKS) == 200)
    api.create(BOOKS, "short", apiVersion="compat.example/v1", kind="Book", text="The end")
    try:
        api.create(BOOKS, "long", apiVersion="compat.example/v1", kind="Book", text="a" * 1_800_000)
    except Refused as error:
        expect(f"the error says that the object is too large: {error}", "too large" in str(error), True)
    expect("the custom objects", [each["text"][:10] for each in api.call("GET", BOOKS)["items"]], ["The end"])


def check_compaction(api: ControlPlane) -> None:
    """The API server must compact every few seconds."""
    revisions = [revision_of(api.create(SECRETS, name)) for name in "ab"]
    next_page = {"limit": 1, "continue": api.call("GET", SECRETS, limit=1)["metadata"]["continue"]}
    api.create(SECRETS, "c")
    until("the next page is gone", lambda: api.status("GET", SECRETS, None, **next_page) == 410)
    exact = api.status("GET", SECRETS, resourceVersionMatch="Exact", resourceVersion=revisions[0])
    expect("a list at a compacted revision", exact, 410)
    events = [(change, found.get("code")) for change, found in api.watch(SECRETS, revisions[0] - 1)]
    expect("a watch from a compacted revision", events, [("ERROR", 410)])
    expect("the present list", names_in(api.call("GET", SECRETS)), ["a", "b", "c"])
    until("the API server is ready", lambda: api.status("GET", "/readyz") == 200)


# Checks with the controllers


def wait_for_pods(api: ControlPlane, count: int) -> None:
    def nodes() -> list[str | None]:
        return [pod["spec"].get("nodeName") for pod in api.call("GET", PODS)["items"]]

    until(f"exactly {count} pods exist, and are scheduled", lambda: nodes() == ["worker"] * count)


def check_deployment(api: ControlPlane) -> None:
    resources = {"pods": "50", "cpu": "4", "memory": "4Gi"}
    api.create("/api/v1/nodes", "worker", status={"allocatable": resources, "capacity": resources})
    # Without a kubelet, the node is tainted as not ready, and nobody confirms that a pod has terminated.
    pod = {"tolerations": [{"operator": "Exists"}], "terminationGracePeriodSeconds": 0}
    labels = {"app": "shop"}
    template = {"metadata": {"labels": labels}, "spec": pod | {"containers": [{"name": "shop", "image": "shop"}]}}
    api.create(DEPLOYMENTS, "shop", spec={"selector": {"matchLabels": labels}, "template": template, "replicas": 3})
    wait_for_pods(api, 3)


def check_scaling_and_garbage_collection(api: ControlPlane) -> None:
    api.call("PATCH", f"{DEPLOYMENTS}/shop", {"spec": {"replicas": 7}})
    wait_for_pods(api, 7)
    api.call("DELETE", f"{DEPLOYMENTS}/shop")
    wait_for_pods(api, 0)


def check_deletion_of_a_namespace(api: ControlPlane) -> None:
    api.create(NAMESPACES, "old")
    kinds = [kind.replace("/shop/", "/old/") for kind in BOTH_KINDS]
    for kind in kinds:
        api.create(kind, "a")
    api.call("DELETE", f"{NAMESPACES}/old")
    until("the namespace is gone", lambda: api.status("GET", f"{NAMESPACES}/old") == 404)
    expect("reads of its objects", [api.status("GET", f"{kind}/a") for kind in kinds], [404, 404])


class Contention:
    """Four writers increment a counter in one secret, while a watch follows it."""

    def __init__(self, api: ControlPlane) -> None:
        self._api = api
        self._path = f"{SECRETS}/counter"
        self._created = api.create(SECRETS, "counter", {"count": "0"})
        self._stopping = threading.Event()
        self._acknowledged: list[Object] = []
        self._watched: list[Object] = []
        self.errors: list[Refused] = []
        """The requests that have failed, other than by a conflict."""

    def run(self, disturb: Callable[[], None]) -> int:
        """Call a function while the writers are busy, and return the final count.

        :raises Failed: if an acknowledged write is lost, or the watch has not reported each write once.
        """
        with ThreadPoolExecutor(5) as threads:
            watching = threads.submit(self._watch)
            writers = [threads.submit(self._write) for _ in range(4)]
            try:
                self._wait_for_writes()
                disturb()
                self._wait_for_writes()
            finally:
                self._stopping.set()
            for each in (*writers, watching):
                each.result()
        self._api.call("DELETE", self._path)
        counts = [int(each["metadata"]["labels"]["count"]) for each in self._watched]
        expect("the counts that the watch has reported", counts, list(range(1, len(counts) + 1)))
        expect("lost writes", [each for each in self._acknowledged if each not in self._watched], [])
        return len(counts)

    def _wait_for_writes(self) -> None:
        goal = len(self._acknowledged) + 50
        until("50 more writes succeed", lambda: len(self._acknowledged) >= goal)

    def _write(self) -> None:
        while not self._stopping.is_set():
            try:
                counter = self._api.call("GET", self._path, timeout="20s")
                count = int(counter["metadata"]["labels"]["count"])
                counter["metadata"]["labels"] = {"count": str(count + 1), "writer": str(threading.get_native_id())}
                self._acknowledged.append(self._api.call("PUT", self._path, counter, timeout="20s"))
            except Refused as error:
                if error.status != 409:
                    self.errors.append(error)
                    time.sleep(0.1)

    def _watch(self) -> None:
        """Follow the counter, as a controller would, until the writers have stopped and nothing is left."""
        after = revision_of(self._created)

        def follow() -> bool:
            nonlocal after
            for change, found in self._api.watch(SECRETS, after, seconds=3):
                if change == "MODIFIED":
                    self._watched.append(found)
                    after = revision_of(found)
                elif found.get("code") == 410:
                    raise Failed(f"the watch cannot resume, although nothing was compacted: {found}")
            return self._stopping.is_set() and revision_of(self._api.call("GET", self._path)) == after

        while not self._stopping.is_set():
            with suppress(Refused):
                follow()
        until("the watch has reported the last write", follow)


# The large run


def fill(api: ControlPlane) -> dict[str, list[str]]:
    """Create many small objects and some large ones, half of each kind; return their names for each path."""
    api.create(NAMESPACES, "full")
    paths = [kind.replace("/shop/", "/full/") for kind in BOTH_KINDS]
    small = {f"small-{number:05}": 2000 for number in range(MANY // 2)}
    # All large ones are cached, so the API server asks for them in one range when it starts.
    sizes = {paths[0]: {f"large-{number:02}": 1_000_000 for number in range(LARGE)} | small, paths[1]: small}

    def create(path: str, name: str) -> None:
        api.create(path, name, data={"value": b64encode(os.urandom(sizes[path][name] * 3 // 4)).decode()})

    with ThreadPoolExecutor(16) as threads:
        for path in paths:
            list(threads.map(create, itertools.repeat(path), sizes[path]))
    return {path: list(sizes[path]) for path in paths}


def check_large_lists(api: ControlPlane, names: dict[str, list[str]]) -> None:
    for path, expected in names.items():
        for limit in (0, 500):
            found = read_pages(api, path, api.call("GET", path, limit=limit), limit)
            found = [name for name in found if name != "kube-root-ca.crt"]  # a controller has added it
            expect(f"the list of {path} with the limit {limit} is complete", found == expected, True)


# The store


def start_store(directory: Path, etcd: bool, raft: Mapping[str, int]) -> tuple[HttpCluster, list[str]]:
    """Start three members with TLS; return them, and the API server's options for them.

    Our nodes know Kubernetes by its certificate, and do not let it administer.

    :param raft: the settings of our nodes.
    """
    [folder] = CertificateAuthority(str(directory / "clients")).issue({}, ["kubernetes"])
    store: HttpCluster
    if etcd:
        store = Etcd(str(directory / "store"), client_tls=True)
    else:
        client = {"CERTIFICATE": "kubernetes", "READ": '[""]', "WRITE": '[""]'}
        variables = {f"ZCONSENSUS_CLIENTS__KUBERNETES__{name}": value for name, value in client.items()}
        variables["ZCONSENSUS_TLS__CLIENT__AUTHORITY"] = f"{folder}/authority.pem"
        variables["ZCONSENSUS_LISTEN__ALLOW_ANONYMOUS"] = "false"
        store = Store(str(directory / "store"), raft=raft, encrypted=True, client_tls=True, variables=variables)
    authority = directory / "store" / "server" / "server" / "authority.pem"
    store.tls = ssl.create_default_context(cafile=authority)
    store.tls.load_cert_chain(f"{folder}/certificate.pem", f"{folder}/key.pem")
    servers = ",".join(f"https://{HOST}:{store.address(node)[1]}" for node in range(store.nodes))
    files = {"cafile": authority, "certfile": f"{folder}/certificate.pem", "keyfile": f"{folder}/key.pem"}
    return store, [f"--etcd-{name}={value}" for name, value in {"servers": servers, **files}.items()]


def kill_leader(store: HttpCluster) -> None:
    """It stays down, so all later checks run with two members."""
    os.kill(store.pid(store.leader()), signal.SIGKILL)


def restart_all(store: HttpCluster) -> None:
    """Restart one member after the other, starting with the leader."""
    leader = store.leader()
    for node in sorted(range(store.nodes), key=lambda each: each != leader):
        os.kill(store.pid(node), signal.SIGTERM)
        store.restart(node)
        store.wait_ready()


def peak_memory(store: HttpCluster) -> str:
    """Return the most memory that a running member has had."""
    peaks = [0]
    for node in range(store.nodes):
        with suppress(OSError):
            lines = Path(f"/proc/{store.pid(node)}/status").read_text(encoding="utf-8").splitlines()
            peaks += [int(line.split()[1]) for line in lines if line.startswith("VmHWM:")]
    return f"{max(peaks) >> 10} MiB"


def run(directory: Path, etcd: bool, *, rolling: bool = False, large: bool = False) -> str:
    """Run all checks, and return a summary.

    :param rolling: restart all members instead of killing the leader. No request may fail then.
    :param large: run them with many objects, and some large ones.
    :raises Failed: at the first check that fails.
    """
    # Beside other parts, a stall must not cause an election, which would fail the requests of any check.
    store, options = start_store(directory, etcd, {} if rolling or large else STEADY_TIMEOUTS)
    with store, ControlPlane(directory, options) as api:
        store.wait_ready()
        api.start_api_server()
        check_health(api)
        api.create(NAMESPACES, "shop")
        names = fill(api) if large else {}
        for check in (check_conflicts, check_largest_secrets, check_pages, check_watches, check_expiry_of_events):
            check(api)
        # Kubernetes asks etcd for progress only from 3.4.31 and 3.5.13 on.
        version = tuple(map(int, Etcd.version().split("."))) if etcd else (3, 5, 13)
        check_lists_from_the_cache(api, has_progress=version >= (3, 5, 13) or (3, 4, 31) <= version < (3, 5))
        check_custom_resources(api)
        api.start_controllers()
        check_deployment(api)
        contention = Contention(api)
        count = contention.run(lambda: (restart_all if rolling else kill_leader)(store))
        if rolling and not etcd:
            expect("the requests that have failed", list(map(str, contention.errors)), [])
        check_scaling_and_garbage_collection(api)
        check_deletion_of_a_namespace(api)
        api.check_processes()

        books = api.call("GET", BOOKS)["items"]
        api.kill()
        if large:  # without frequent compactions, which no large list would survive
            api.start_api_server()
            check_large_lists(api, names)
            api.kill()
        api.start_api_server("--etcd-compaction-interval=2s")
        until("the custom resource is served again", lambda: api.status("GET", BOOKS) == 200)
        expect("the objects after a restart of the API server", api.call("GET", BOOKS)["items"], books)
        check_compaction(api)
        return f"{count} contended writes, {len(contention.errors)} failed requests, at most {peak_memory(store)}"
