# Three servers on one machine. One may fail or be upgraded while the others stay available. Losing
# the machine loses all three, so back up to another machine (docs/operate/backup.md).
# docs/install/containers.md explains how to create the directories keys-1, keys-2 and keys-3 next
# to this file. It also explains how to publish port 7406 for network unlock.
name: keys
x-server: &server
  image: holdfast:0.4.0
  restart: always
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
services:
  keys-1:
    <<: *server
    environment:
      HOLDFAST_CLIENT_ADDRESS: "localhost:7401"
      HOLDFAST_PEER_ADDRESS: "keys-1:7402"
      HOLDFAST_PORTAL_LISTEN: "[::]:7404"
    ports: ["7401:7401", "127.0.0.1:7403:7403", "7404:7404"]
    volumes: ["./keys-1:/etc/holdfast:ro,Z", "keys-1:/var/lib/holdfast"]
  keys-2:
    <<: *server
    environment:
      HOLDFAST_CLIENT_ADDRESS: "localhost:7411"
      HOLDFAST_PEER_ADDRESS: "keys-2:7402"
      HOLDFAST_PORTAL_LISTEN: "[::]:7404"
    ports: ["7411:7401", "127.0.0.1:7413:7403", "7414:7404"]
    volumes: ["./keys-2:/etc/holdfast:ro,Z", "keys-2:/var/lib/holdfast"]
  keys-3:
    <<: *server
    environment:
      HOLDFAST_CLIENT_ADDRESS: "localhost:7421"
      HOLDFAST_PEER_ADDRESS: "keys-3:7402"
      HOLDFAST_PORTAL_LISTEN: "[::]:7404"
    ports: ["7421:7401", "127.0.0.1:7423:7403", "7424:7404"]
    volumes: ["./keys-3:/etc/holdfast:ro,Z", "keys-3:/var/lib/holdfast"]
volumes:
  keys-1:
  keys-2:
  keys-3:
