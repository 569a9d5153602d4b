"""What ``zconsensus status`` and ``doctor`` report about the releases of a class."""

from __future__ import annotations

from collections.abc import Iterator

from ...._seam import ClusterView, Finding
from ....errors import ExitCode


def examine_releases(cluster: ClusterView) -> Iterator[Finding]:
    """Yield what both commands report."""
    yield from _migrations(cluster)
    yield from _unused_fields(cluster)
    yield from _probation(cluster)


def _migrations(cluster: ClusterView) -> Iterator[Finding]:
    """Report migrations that run or are pending. One that has failed is a problem of its member."""
    for node_id, status in sorted(cluster.statuses.items()):
        release = status.release
        if release is None or not release.pending or release.unfit or not status.members:
            continue
        name = cluster.name(node_id)
        migrations = ", ".join(release.pending)
        if release.is_migrating:
            if not any(problem.kind == "slow_migration" for problem in status.problems):
                text = f"runs the migrations {migrations}, for {release.migration_seconds:.0f} s so far"
                yield Finding(ExitCode.OK, name, text, "Commands wait meanwhile.", "wait")
        else:
            remedy = "wait until a voter with its release leads, and runs them"
            yield Finding(ExitCode.OK, name, f"has pending migrations: {migrations}", "It is not ready.", remedy)


def _unused_fields(cluster: ClusterView) -> Iterator[Finding]:
    """Report the fields that a release has dropped without a migration."""
    releases = [status.release for status in cluster.statuses.values() if status.release]
    if not releases:
        return
    latest = max(releases, key=lambda each: each.leading_since)
    fields = latest.unused_fields
    if fields:
        yield Finding(
            ExitCode.OK,
            "The state",
            f"has fields that the release lacks: {', '.join(fields)}",
            "They take memory, and a release that declares them again gets their old values.",
            "delete them in a migration, once you will not go back",
        )


def _probation(cluster: ClusterView) -> Iterator[Finding]:
    """Report a probation, and the text of the error that has ended one. The failure is a problem of its member."""
    for node_id, status in sorted(cluster.statuses.items()):
        if (release := status.release) is None:
            continue
        if release.probation_seconds is not None:
            text = f"leads with the release {release.id}, on probation for another {release.probation_seconds:.0f} s"
            follows = "If a method fails much more often than before, the release has failed."
            yield Finding(ExitCode.OK, cluster.name(node_id), text, follows, "wait")
        elif release.failure_text:
            text = f"has seen {release.failed_method} fail with: {release.failure_text}"
            yield Finding(
                ExitCode.OK, cluster.name(node_id), text, "", "the log of the leader at that time has the traceback"
            )


def examine_setup(cluster: ClusterView) -> Iterator[Finding]:
    """Report voters whose releases differ. Only ``doctor`` does that, because it is so in every deploy."""
    statuses = sorted(cluster.statuses.items())
    ids = {cluster.name(at): status.release.id for at, status in statuses if status.release and at in cluster.voters}
    if len(set(ids.values())) > 1:
        yield Finding(
            ExitCode.HARMLESS,
            "The voters",
            f"have different releases: {', '.join(f'{release} at {name}' for name, release in ids.items())}",
            "Each has a probation of its own, and a bad one may be replaced by the same code.",
            "finish the deploy; if it is finished, give all the same release_label, and keep what differs between "
            "hosts out of the modules that the class imports",
        )
