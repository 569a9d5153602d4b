"""Files and messages that released versions wrote, in a directory for each version. Never change them."""
