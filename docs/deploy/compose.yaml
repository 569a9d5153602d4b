# Three nodes on this machine, with the files of:
#   zconsensus init cluster --compose --application stock:application node-1 node-2 node-3
# They have existing = true, so after the first start the nodes wait for:
#   docker compose exec node-1 zconsensus bootstrap --config /etc/zconsensus/node.toml
x-node: &node
  image: stock # built on the image of Containerfile, with your application
  restart: unless-stopped # with on-failure, the nodes would stay down after Docker or its machine has restarted
  stop_grace_period: 60s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # For services that depend on the cluster. The nodes must not wait for each other: none is ready before a majority is.
  healthcheck:
    test:
      - CMD
      - python3
      - -c
      - |
        import ssl, urllib.request
        trust = ssl.create_default_context(cafile="/etc/zconsensus/authority.pem")
        urllib.request.urlopen("https://localhost:8001/ready", context=trust)
    interval: 5s
    start_period: 60s

services:
  node-1:
    <<: *node
    ports: ["127.0.0.1:8001:8001"]
    volumes: ["./cluster/node-1:/etc/zconsensus:ro", "node-1:/var/lib/zconsensus"]
  node-2:
    <<: *node
    ports: ["127.0.0.1:8002:8001"]
    volumes: ["./cluster/node-2:/etc/zconsensus:ro", "node-2:/var/lib/zconsensus"]
  node-3:
    <<: *node
    ports: ["127.0.0.1:8003:8001"]
    volumes: ["./cluster/node-3:/etc/zconsensus:ro", "node-3:/var/lib/zconsensus"]

volumes:
  node-1:
  node-2:
  node-3:
