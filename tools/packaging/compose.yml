# A secured cluster of three nodes on one Docker host. docs/deploy/containers.md explains its use.

x-container: &container
  image: ringkv:0.4.0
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
  depends_on:
    certificates: {condition: service_completed_successfully}

x-administrator: &administrator
  <<: *container
  environment:
    RINGKV_SEEDS: db1:7400,db2:7400,db3:7400
    RINGKV_CREDENTIAL_FILE: /etc/ringkv/admin/admin.credential
  volumes: ["admin:/etc/ringkv/admin:ro"]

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
    ports: ["127.0.0.1:7401:7400"]
    volumes: ["db1:/var/lib/ringkv", "tls:/etc/ringkv/tls:ro"]

  db2:
    <<: *node
    command: >-
      kvnode --advertise db2:7400 --listen 0.0.0.0:7400 --seeds db1:7400,db2:7400,db3:7400
      --data-dir /var/lib/ringkv --tls-dir /etc/ringkv/tls --stores 2 --pin none
    ports: ["127.0.0.1:7402:7400"]
    volumes: ["db2:/var/lib/ringkv", "tls:/etc/ringkv/tls:ro"]

  db3:
    <<: *node
    command: >-
      kvnode --advertise db3:7400 --listen 0.0.0.0:7400 --seeds db1:7400,db2:7400,db3:7400
      --data-dir /var/lib/ringkv --tls-dir /etc/ringkv/tls --stores 2 --pin none
    ports: ["127.0.0.1:7403:7400"]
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
    <<: *administrator
    profiles: [tools]
    entrypoint: [kvctl]
    command: [status]

  # Is healthy while the cluster is, which `docker compose up --wait` waits for and `docker compose ps` shows.
  health:
    <<: *administrator
    restart: unless-stopped
    depends_on:
      init: {condition: service_completed_successfully}
    command: [sleep, infinity]
    stop_signal: SIGKILL
    healthcheck: {test: [CMD, kvctl, status], interval: 5s, start_period: 2m}

volumes: {tls: {}, admin: {}, db1: {}, db2: {}, db3: {}}
