"""The types with which an application's routes are written. They are public here, beside :class:`Host`."""

from ...._access.admission import RequestKind, TimeBudget
from ...._access.rights import ANYBODY, Principal, Right
from ...._http import HttpRequest, HttpResponse, Policy

__all__ = ["ANYBODY", "HttpRequest", "HttpResponse", "Policy", "Principal", "RequestKind", "Right", "TimeBudget"]
