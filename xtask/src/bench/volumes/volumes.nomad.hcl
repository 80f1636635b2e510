# The machine's PostgreSQL, with its data in the volume `db`.
job "db" {
  group "db" {
    update {
      min_healthy_time = "1s"
    }

    network {
      mode = "bridge"
      port "sql" { to = 5432 }
    }

    service {
      name = "db"
      port = "sql"
      check {
        type     = "tcp"
        interval = "1s"
        timeout  = "1s"
      }
    }

    volume "data" {
      type   = "host"
      source = "db"
      sticky = true
    }

    task "postgres" {
      driver       = "exec"
      kill_timeout = "30s"

      volume_mount {
        volume      = "data"
        destination = "/data"
      }

      config {
        command = "/bin/sh"
        args = ["-c", <<-END
          PATH=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1):$PATH
          if [ ! -d /data/pg ]; then
            initdb -A trust -U bench -D /data/pg
            echo 'host all all all trust' >>/data/pg/pg_hba.conf
          fi
          exec postgres -D /data/pg -h '*' -k '' -c max_wal_size=256MB
        END
        ]
      }

      resources {
        memory = 4096
      }
    }
  }
}
