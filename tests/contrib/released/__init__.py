"""Files and messages that released versions wrote for the store and for classes. Never change them."""
