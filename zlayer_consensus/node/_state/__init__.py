"""The applied state: sessions, digests, and the disk space that it needs."""
