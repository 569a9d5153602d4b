"""Files and messages that earlier versions wrote for the store and for classes; see ``tests.released``."""
