"""etcd's v3 protocol, as JSON and as gRPC. This package only translates to the store's service, and decides nothing."""
