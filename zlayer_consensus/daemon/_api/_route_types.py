"""The types with which an application's routes are written. They are public here, beside :class:`Host`."""

from ..._http import HttpRequest, HttpResponse, Policy
from ..._util.admission import RequestKind, TimeBudget
from ..._util.rights import ANYBODY, Principal, Right

__all__ = ["ANYBODY", "HttpRequest", "HttpResponse", "Policy", "Principal", "RequestKind", "Right", "TimeBudget"]
