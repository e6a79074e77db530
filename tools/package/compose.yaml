# Three brokers, a gateway and scheduled backups on one Linux machine. docs/containers.md has the commands, and the
# variables of `.env`. Each container mounts only its own key. No Compose command deletes the data.
name: sequor

x-service: &service
  image: ${SEQUOR_IMAGE:-sequor:0.1.0-rc.1}
  user: ${SEQUOR_USER:?set it in .env to the UID:GID that owns the directory prod}
  init: true
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 30s

x-broker: &broker
  <<: *service
  command: [serve, --config=/etc/sequor/broker.toml]
  environment:
    SEQUOR_DATA: /var/lib/sequor
    SEQUOR_TLS_CERT: /etc/sequor/broker.pem
    SEQUOR_TLS_KEY: /etc/sequor/broker.key
    SEQUOR_HTTP: 0.0.0.0:7480

# A missing source is an error. By default, Docker would create an empty directory.
x-directory: &directory { type: bind, bind: { create_host_path: false } }
x-file: &file { <<: *directory, read_only: true }
x-ca-peers: &ca-peers { <<: *file, source: ./prod/ca-peers.pem, target: /etc/sequor/ca-peers.pem }
x-ca-clients: &ca-clients { <<: *file, source: ./prod/ca-clients.pem, target: /etc/sequor/ca-clients.pem }

services:
  broker-1:
    <<: *broker
    ports: ["${SEQUOR_PUBLISH:-127.0.0.1}:7401:7400/udp", "${SEQUOR_PUBLISH:-127.0.0.1}:7401:7400/tcp"]
    volumes:
      - { <<: *directory, source: "./prod/broker-${SEQUOR_BROKER_1:-1}", target: /var/lib/sequor }
      - { <<: *file, source: "./prod/broker-${SEQUOR_BROKER_1:-1}.toml", target: /etc/sequor/broker.toml }
      - { <<: *file, source: "./prod/broker-${SEQUOR_BROKER_1:-1}.pem", target: /etc/sequor/broker.pem }
      - { <<: *file, source: "./prod/broker-${SEQUOR_BROKER_1:-1}.key", target: /etc/sequor/broker.key }
      - *ca-peers
      - *ca-clients

  broker-2:
    <<: *broker
    ports: ["${SEQUOR_PUBLISH:-127.0.0.1}:7402:7400/udp", "${SEQUOR_PUBLISH:-127.0.0.1}:7402:7400/tcp"]
    volumes:
      - { <<: *directory, source: "./prod/broker-${SEQUOR_BROKER_2:-2}", target: /var/lib/sequor }
      - { <<: *file, source: "./prod/broker-${SEQUOR_BROKER_2:-2}.toml", target: /etc/sequor/broker.toml }
      - { <<: *file, source: "./prod/broker-${SEQUOR_BROKER_2:-2}.pem", target: /etc/sequor/broker.pem }
      - { <<: *file, source: "./prod/broker-${SEQUOR_BROKER_2:-2}.key", target: /etc/sequor/broker.key }
      - *ca-peers
      - *ca-clients

  broker-3:
    <<: *broker
    ports: ["${SEQUOR_PUBLISH:-127.0.0.1}:7403:7400/udp", "${SEQUOR_PUBLISH:-127.0.0.1}:7403:7400/tcp"]
    volumes:
      - { <<: *directory, source: "./prod/broker-${SEQUOR_BROKER_3:-3}", target: /var/lib/sequor }
      - { <<: *file, source: "./prod/broker-${SEQUOR_BROKER_3:-3}.toml", target: /etc/sequor/broker.toml }
      - { <<: *file, source: "./prod/broker-${SEQUOR_BROKER_3:-3}.pem", target: /etc/sequor/broker.pem }
      - { <<: *file, source: "./prod/broker-${SEQUOR_BROKER_3:-3}.key", target: /etc/sequor/broker.key }
      - *ca-peers
      - *ca-clients

  gateway:
    <<: *service
    command:
      - gateway
      # Add --etcd for etcd clients.
      - --listen=0.0.0.0:4437
      - --advertise=https://${SEQUOR_GATEWAY_HOST:-localhost}:4437
      - --kafka-listen=0.0.0.0:9092
      - --kafka-advertise=${SEQUOR_GATEWAY_HOST:-localhost}:9092
      - --tls-cert=/etc/sequor/gateway/tls.pem
      - --tls-key=/etc/sequor/gateway/tls.key
      - --bearer-tokens=/etc/sequor/gateway/tokens
    environment: { SEQUOR_CONTEXT: /etc/sequor/gateway.toml }
    ports: ["${SEQUOR_PUBLISH:-127.0.0.1}:4437:4437", "${SEQUOR_PUBLISH:-127.0.0.1}:9092:9092"]
    volumes:
      - { <<: *file, source: ./gateway, target: /etc/sequor/gateway }
      - { <<: *file, source: ./prod/gateway.toml, target: /etc/sequor/gateway.toml }
      - { <<: *file, source: ./prod/gateway.pem, target: /etc/sequor/gateway.pem }
      - { <<: *file, source: ./prod/gateway.key, target: /etc/sequor/gateway.key }
      - *ca-peers

  backup:
    <<: *service
    command: [backup, /var/backups/sequor, "--every=${SEQUOR_BACKUP_EVERY:-24h}", "--keep=${SEQUOR_BACKUP_KEEP:-7}"]
    environment: { SEQUOR_CONTEXT: /etc/sequor/backup.toml }
    volumes:
      - { <<: *directory, source: ./backups, target: /var/backups/sequor }
      - { <<: *file, source: ./prod/backup.toml, target: /etc/sequor/backup.toml }
      - { <<: *file, source: ./prod/backup.pem, target: /etc/sequor/backup.pem }
      - { <<: *file, source: ./prod/backup.key, target: /etc/sequor/backup.key }
      - *ca-peers
