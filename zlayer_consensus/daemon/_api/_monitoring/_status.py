"""What the components around a node add to its status, and to its problems."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any, Final

import attrs
from msgspec.structs import replace
from twisted.logger import LogLevel

from ...._access.rights import Principal, Right
from ...._config.clients import Clients
from ....errors import ExitCode
from ....node import ConsensusNode, DetectedProblem, ProblemKind, without_details
from ....status import BackupStatus, CertificateStatus, ClientsStatus, CollectorStatus, Status
from .._web._errors import HIDDEN
from ._components import Components

_NEARLY: Final = 0.8
"""The fraction of a limit above which there is a warning."""
_OVERLOAD_SECONDS: Final = 60.0
"""How long a refused request is shown as a problem."""

CERTIFICATE_EXPIRES: Final = ProblemKind(
    "certificate_expires",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "",
    "on the machine with the CA: zconsensus certs DIRECTORY {name}; then copy {name}/certificate.pem to the node",
)
CERTIFICATE_INVALID: Final = attrs.evolve(
    CERTIFICATE_EXPIRES, name="certificate_invalid", exit_code=ExitCode.CONFIGURATION, level=LogLevel.error
)
MANY_CONNECTIONS: Final = ProblemKind(
    "many_connections",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "Beyond the limit, clients are refused.",
    "raise the limit of open files: LimitNOFILE=65536 in its unit",
    delay=10.0,
)
MAY_START_EMPTY: Final = ProblemKind(
    "may_start_empty",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "Clients would get responses from it as if nothing had happened.",
    "set existing = true under [cluster], or pass existing=True, at every member, and restart one after the other",
)
OVERLOADED: Final = ProblemKind(
    "overloaded",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "All clients share this limit.",
    'find the client that causes the load, and see "Overload" in the documentation (docs/reference/limits.rst)',
    delay=10.0,
)


def full_status(node: ConsensusNode, components: Components, clients: Clients, caller: Principal) -> Status:
    """Return the status of a node with that of its components, as far as the caller may see it."""
    status = node.metrics()
    stats = components.collector_stats
    collector = None
    if stats is not None:
        collector = CollectorStatus(stats.full, stats.longest_full, stats.longest_young)

    site = components.site
    connections = None
    if site is not None:
        connections = ClientsStatus(site.connections, site.limits.connections, site.admission.refused)

    backup = None
    if components.backups is not None:
        backup = components.backups.last or BackupStatus("", 0)

    tls = components.certificates.get("client")
    requires_certificate = tls is not None and tls.authority
    return replace(
        status if caller.may(Right.READ) else without_texts(status),
        time_ms=int(time.time() * 1000),
        application_status=application_status(components, status, caller),
        collector=collector,
        clients=connections,
        open=not clients and not requires_certificate,
        rights=clients.rights() if caller.may(Right.ADMINISTER) else None,
        certificates={
            name: CertificateStatus(int(each.expires.timestamp() * 1000), each.revoked)
            for name, each in components.certificates.items()
        },
        backup=backup,
    )


def without_texts(status: Status) -> Status:
    """Return a status without the texts of exceptions and SQL statements, which may contain data."""
    release = status.release
    if release is not None:
        release = replace(release, failure_text="")
        if release.unfit:
            release = replace(release, unfit=HIDDEN)
    return replace(
        status,
        methods={name: replace(each, text="") for name, each in status.methods.items()},
        tasks={name: replace(each, text="") for name, each in status.tasks.items()},
        release=release,
        problems=tuple(replace(each, text=without_details(each.kind, each.text)) for each in status.problems),
    )


def application_status(components: Components, status: Status, caller: Principal) -> dict[str, Any]:
    """Return the fields that the application adds to the status."""
    if components.reports is None:
        return {}
    return components.reports.status(status, caller)


def find_problems(components: Components, status: Status) -> Iterator[DetectedProblem]:
    """Yield the problems of the components. The daemon passes this function to ``add_check``."""
    if components.reports is not None:
        yield from components.reports.problems(status)
    if components.may_start_empty:
        yield DetectedProblem(
            MAY_START_EMPTY, "would bootstrap a new, empty cluster if the listed members lost their data"
        )

    for listener, tls in components.certificates.items():
        warning = tls.warning
        if warning:
            kind = CERTIFICATE_EXPIRES if tls.valid else CERTIFICATE_INVALID
            text = f"has a certificate to replace in [tls.{listener}]. {warning}"
            yield DetectedProblem(kind, text, listener, kind.remedy.format(name=status.name))

    site = components.site
    refusal = None
    if site is not None:
        refusal = site.admission.shortage(_OVERLOAD_SECONDS)
    if not refusal and components.errors is not None:
        refusal = components.errors.overload(_OVERLOAD_SECONDS)
    if refusal:
        yield DetectedProblem(OVERLOADED, f"has refused a request within the last minute: {refusal}")

    if site is not None and site.connections > _NEARLY * site.limits.connections:
        yield DetectedProblem(
            MANY_CONNECTIONS, f"has {site.connections} of {site.limits.connections} possible client connections"
        )
