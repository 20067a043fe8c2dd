# A replicated cluster of three members on one machine. See "Running in production" in the guide.
# This file passes `docker compose config`, but has not been run with Docker.
name: corriere

x-image: &image
  build:
    context: ../../../..
    dockerfile: broker/server/deploy/Dockerfile

x-member: &member
  <<: *image
  depends_on:
    setup:
      condition: service_completed_successfully
  # A member exits after a failed write, and recovers when it restarts.
  restart: unless-stopped
  stop_grace_period: 90s
  configs:
    - source: broker
      target: /etc/corriere/broker.toml
  # Succeeds while this member has caught up with a leader. Exit code 3 means that only another
  # member has not.
  healthcheck:
    test: >-
      corriere cluster status --config /etc/corriere/broker.toml --address "$$CORRIERE__BROKER__REPLICATION__NODE:61620"
      || [ $$? -eq 3 ]
    interval: 5s
    start_period: 1m

services:
  # Creates the certificates and the user `operator` on the first start.
  setup:
    <<: *image
    user: root
    entrypoint: [sh, /setup.sh]
    environment:
      CORRIERE_PASSWORD: ${CORRIERE_PASSWORD:-}
    configs:
      - source: setup
        target: /setup.sh
    volumes: ["secrets:/secrets"]

  # Only the leader serves clients and the admin API.
  a:
    <<: *member
    environment:
      CORRIERE__BROKER__REPLICATION__NODE: a
      CORRIERE__BROKER__REPLICATION__CERTIFICATE: /secrets/a.pem
    ports: ["127.0.0.1:61616:61616", "127.0.0.1:8161:8161"]
    volumes: ["a:/var/lib/corriere", "secrets:/secrets:ro"]
  b:
    <<: *member
    environment:
      CORRIERE__BROKER__REPLICATION__NODE: b
      CORRIERE__BROKER__REPLICATION__CERTIFICATE: /secrets/b.pem
    ports: ["127.0.0.1:61617:61616", "127.0.0.1:8162:8161"]
    volumes: ["b:/var/lib/corriere", "secrets:/secrets:ro"]
  c:
    <<: *member
    environment:
      CORRIERE__BROKER__REPLICATION__NODE: c
      CORRIERE__BROKER__REPLICATION__CERTIFICATE: /secrets/c.pem
    ports: ["127.0.0.1:61618:61616", "127.0.0.1:8163:8161"]
    volumes: ["c:/var/lib/corriere", "secrets:/secrets:ro"]

configs:
  broker:
    file: broker.toml
  setup:
    file: setup.sh

volumes:
  a:
  b:
  c:
  secrets:
