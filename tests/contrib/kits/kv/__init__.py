"""The key-value store: a model of it, its clients, and etcd's messages."""
