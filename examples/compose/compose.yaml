# A mixed cluster: two gabiond, which Envoy would ask, and one nginx with the module. All three count
# together: a request that any of them admits counts for all.
#
#   docker compose up          README.md says where the images come from
#   curl -i http://127.0.0.1:8080/
name: gabion

# Each member keeps its counts and its admin token in a volume of its own.
volumes: {keys: {}, gabiond-1: {}, gabiond-2: {}, nginx: {}}

services:
  # Creates the gossip keys on the first start. A new volume belongs to root; the members read the
  # files through their group.
  keygen:
    image: ${GABION_IMAGES:-localhost/gabion}/gabiond:${GABION_TAG:-0.5.0}
    command: [keygen, /etc/gabion-keys]
    user: "0:65532"
    volumes: ["keys:/etc/gabion-keys"]
    cap_drop: [ALL]
    network_mode: none

  gabiond-1: &gabiond
    image: ${GABION_IMAGES:-localhost/gabion}/gabiond:${GABION_TAG:-0.5.0}
    depends_on: {keygen: {condition: service_completed_successfully}}
    volumes:
      - gabiond-1:/var/lib/gabion
      - keys:/etc/gabion-keys:ro
      - ./gabiond.yaml:/etc/gabion/gabiond.yaml:ro
      - ./policy.yaml:/etc/gabion/policy.yaml:ro
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    ports: ["127.0.0.1:8081:8081", "127.0.0.1:9090:9090"]
    networks: &members {default: {aliases: [members]}}

  gabiond-2:
    <<: *gabiond
    volumes:
      - gabiond-2:/var/lib/gabion
      - keys:/etc/gabion-keys:ro
      - ./gabiond.yaml:/etc/gabion/gabiond.yaml:ro
      - ./policy.yaml:/etc/gabion/policy.yaml:ro
    ports: ["127.0.0.1:8082:8081", "127.0.0.1:9091:9090"]

  nginx:
    image: ${GABION_IMAGES:-localhost/gabion}/nginx:${GABION_TAG:-0.5.0}
    depends_on: {keygen: {condition: service_completed_successfully}}
    volumes:
      - nginx:/var/lib/gabion
      - keys:/etc/gabion-keys:ro
      - ./nginx.conf:/etc/nginx/nginx.conf:ro
      - ./policy.yaml:/etc/gabion/policy.yaml:ro
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    ports: ["127.0.0.1:8080:8080"]
    networks: *members
