# PostgreSQL on a host volume. Its task also has an identity, which it writes to a file.
job "db" {
  group "db" {
    update {
      min_healthy_time = "1s"
    }

    constraint {
      attribute = "${node.unique.name}"
      value     = "n2"
    }

    network {
      mode = "bridge"
      port "main" { to = 5432 }
    }

    service {
      name = "db"
      port = "main"
      check {
        type     = "tcp"
        interval = "1s"
        timeout  = "10s"
      }
    }

    volume "data" {
      type   = "host"
      source = "data"
    }

    task "postgres" {
      driver = "exec"

      identity {
        file = true
      }

      volume_mount {
        volume      = "data"
        destination = "/data"
      }

      config {
        command = "/bin/sh"
        args = ["-c", <<-END
          PATH=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1):$PATH
          initdb --no-sync --wal-segsize=1 -A trust -U lab -D /data/pg || exit 1
          echo 'host all all all trust' >>/data/pg/pg_hba.conf
          exec postgres -D /data/pg -h '*' -k '' -c shared_buffers=16MB -c fsync=off
        END
        ]
      }
    }
  }
}
