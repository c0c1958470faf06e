# A secured cluster of three nodes on one Docker host. docs/deploy/containers.md explains its use.

x-container: &container
  image: ringkv:0.2.0
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  restart: unless-stopped
  # A node hands over its leaderships, and exits within 10 s.
  stop_grace_period: 30s
  # A node takes 70% of this limit as its memory budget.
  mem_limit: 1g
  ulimits:
    nofile: 65536
    memlock: 67108864
  depends_on:
    certificates: {condition: service_completed_successfully}

services:
  # Creates a CA, the nodes' certificate and the administrator's credential, unless they exist.
  certificates:
    <<: *container
    command:
      - sh
      - -c
      - >-
        test -e /etc/ringkv/tls/tls.key ||
        kvctl tls generate /etc/ringkv/tls --credential-out /etc/ringkv/admin/admin.credential
    volumes: ["tls:/etc/ringkv/tls", "admin:/etc/ringkv/admin"]

  db1:
    <<: *node
    command: >-
      kvnode --advertise db1:7400 --listen 0.0.0.0:7400 --seeds db1:7400,db2:7400,db3:7400
      --data-dir /var/lib/ringkv --tls-dir /etc/ringkv/tls --stores 2 --pin none
    volumes: ["db1:/var/lib/ringkv", "tls:/etc/ringkv/tls:ro"]

  db2:
    <<: *node
    command: >-
      kvnode --advertise db2:7400 --listen 0.0.0.0:7400 --seeds db1:7400,db2:7400,db3:7400
      --data-dir /var/lib/ringkv --tls-dir /etc/ringkv/tls --stores 2 --pin none
    volumes: ["db2:/var/lib/ringkv", "tls:/etc/ringkv/tls:ro"]

  db3:
    <<: *node
    command: >-
      kvnode --advertise db3:7400 --listen 0.0.0.0:7400 --seeds db1:7400,db2:7400,db3:7400
      --data-dir /var/lib/ringkv --tls-dir /etc/ringkv/tls --stores 2 --pin none
    volumes: ["db3:/var/lib/ringkv", "tls:/etc/ringkv/tls:ro"]

  # Founds the cluster. At a later start that is refused, and the second command confirms that the cluster exists.
  init:
    <<: *container
    restart: on-failure
    depends_on: [db1, db2, db3]
    environment:
      RINGKV_SEEDS: db1:7400,db2:7400,db3:7400
    command:
      - sh
      - -c
      - >-
        kvctl cluster init --nodes 3 --tls-dir /etc/ringkv/tls --credential-out /etc/ringkv/admin/admin.credential ||
        kvctl cluster settings --credential-file /etc/ringkv/admin/admin.credential
    volumes: ["tls:/etc/ringkv/tls:ro", "admin:/etc/ringkv/admin:ro"]

  # The administrator's command line: `docker compose run --rm kvctl status`.
  kvctl:
    <<: *container
    profiles: [tools]
    entrypoint: [kvctl]
    command: [status]
    environment:
      RINGKV_SEEDS: db1:7400,db2:7400,db3:7400
      RINGKV_CREDENTIAL_FILE: /etc/ringkv/admin/admin.credential
    volumes: ["admin:/etc/ringkv/admin:ro"]

volumes: {tls: {}, admin: {}, db1: {}, db2: {}, db3: {}}
