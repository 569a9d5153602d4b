"""Files and messages that released versions wrote. Never change them."""
