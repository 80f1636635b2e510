# Batch work that never ends, and takes some seconds to stop.
job "report" {
  type = "batch"

  group "report" {
    count = 3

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

    spread {
      attribute = "${node.unique.name}"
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

    task "work" {
      driver = "exec"

      volume_mount {
        volume      = "evidence"
        destination = "/evidence"
      }

      config {
        command = "/bin/sh"
        args = ["-c", <<-END
          exec 9>/evidence/report-$NOMAD_ALLOC_INDEX.lock
          flock -n 9 || { touch /evidence/twice-report-$NOMAD_ALLOC_ID; flock 9; }
          trap 'sleep 3; exit 1' INT TERM
          sleep infinity &
          wait
        END
        ]
      }

      env {
        REVISION = "@REVISION@"
      }

      resources {
        cpu    = 50
        memory = 16
      }
    }
  }
}
