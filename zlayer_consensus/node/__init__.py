"""The node: connects the algorithm, the stores and the network on a reactor."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
