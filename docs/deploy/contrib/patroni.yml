# The settings that all members of a Patroni cluster share. Each member has a second file with addresses and passwords.
# The nodes that Patroni uses run the key-value store: application = "kv".
scope: main  # the cluster's name; its keys are below /service/main/

etcd3:
  protocol: https
  username: patroni  # the client's name in node.toml; the password is its token

bootstrap:  # used once, for a new cluster; afterwards, use "patronictl edit-config"
  dcs:
    synchronous_mode: true  # only a standby that has every committed transaction can become the primary
    postgresql:
      use_pg_rewind: true  # a former primary returns as a standby
  initdb:
    - data-checksums
    - encoding: UTF8
    - locale: C.UTF-8

postgresql:
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator}
  pg_hba:
    - local all all peer
    - host all all samenet scram-sha-256
    - host replication replicator samenet scram-sha-256
