# A web server that stops when it is idle, and that the next request wakes.
job "sleeper" {
  group "sleeper" {
    scaling {
      min = 0
      max = 1
      auto {
        idle_timeout = "5s"
        wake_timeout = "20s"
      }
    }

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
      port "main" { to = 8080 }
    }

    service {
      name = "sleeper"
      port = "main"
      tags = ["urlprefix-/sleeper"]
      check {
        type     = "tcp"
        interval = "1s"
        timeout  = "10s"
      }
    }

    task "server" {
      driver = "exec"

      config {
        command = "/proc/self/exe"
        args    = ["example-server", "-port", "8080"]
      }

      env {
        REVISION = "@REVISION@"
      }

      resources {
        cpu    = 50
        memory = 64
      }
    }
  }
}
