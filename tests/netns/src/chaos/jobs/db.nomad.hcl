# PostgreSQL on a volume for one writer. It keeps the volume for some seconds after it is told to stop.
job "db" {
  group "db" {
    update {
      min_healthy_time = "1s"
    }

    restart {
      attempts = 100
      interval = "5m"
      delay    = "1s"
      mode     = "delay"
    }

    reschedule {
      delay          = "5s"
      delay_function = "constant"
      unlimited      = true
    }

    ephemeral_disk {
      size = 20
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

    migrate {
      min_healthy_time = "1s"
    }

    # A partition must not start a second one.
    disconnect {
      lost_after = "1h"
      replace    = false
    }

    volume "evidence" {
      type   = "host"
      source = "evidence"
    }

    volume "data" {
      type            = "host"
      source          = "data"
      access_mode     = "single-node-single-writer"
      attachment_mode = "file-system"
    }

    task "postgres" {
      driver = "exec"

      kill_timeout = "20s"

      volume_mount {
        volume      = "data"
        destination = "/data"
      }

      volume_mount {
        volume      = "evidence"
        destination = "/evidence"
      }

      config {
        command = "/bin/sh"
        args = ["-c", <<-END
          exec 9>/evidence/db.lock
          flock -n 9 || { touch /evidence/twice-db-$NOMAD_ALLOC_ID; flock 9; }
          PATH=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1):$PATH
          if [ ! -d /data/pg ]; then
            rm -rf /data/new
            initdb --no-sync --wal-segsize=1 -A trust -U chaos -D /data/new || exit 1
            echo 'host all all all trust' >>/data/new/pg_hba.conf
            mv /data/new /data/pg
          fi
          rm -f /data/pg/postmaster.pid
          postgres -D /data/pg -h '*' -k '' -c shared_buffers=16MB &
          trap 'kill -INT $!; wait; sleep 3; exit 0' INT TERM
          wait $!
        END
        ]
      }

      env {
        REVISION = "@REVISION@"
      }

      resources {
        cpu    = 50
        memory = 256
      }
    }
  }
}
