x-app: &app
  image: shop-app:1
  init: true
  environment:
    PGUSER: postgres
    PGHOST: shop_db
    PASSWORD: ${PASSWORD}

services:
  db:
    image: shop-postgres:1
    container_name: shop_db
    restart: always
    ports: ["127.0.0.1:15432:5432"]
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck:
      test: psql -h db -c "select '${PASSWORD}'"
      interval: 1s
      retries: 60

  cache:
    image: shop-redis:1
    restart: always
    volumes: ["./cache:/data"]

  migrate:
    <<: *app
    command: psql -c "create table if not exists visits (at timestamp default now())"
    depends_on:
      db: { condition: service_healthy }

  worker:
    <<: *app
    command: sh -c 'while sleep 1; do echo INCR ticks | nc cache 6379; done'
    depends_on: [cache]

  web:
    <<: *app
    command: httpd -f -p 80 -h /www
    restart: unless-stopped
    ports: ["8080:80"]
    volumes: ["./cgi-bin:/www/cgi-bin:ro"]
    secrets: [key]
    depends_on:
      migrate: { condition: service_completed_successfully }
      cache: { condition: service_started }

volumes:
  data:

secrets:
  key:
    file: key.txt
