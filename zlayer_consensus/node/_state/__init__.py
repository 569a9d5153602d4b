"""The applied state: sessions, snapshots, digests, and the disk space that they need."""
