# Redis in a container, whose only instance must be replaced before it stops.
job "cache" {
  group "cache" {
    update {
      min_healthy_time = "1s"
      order            = "start-first"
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
      port "main" { to = 6379 }
    }

    service {
      name = "cache"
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

    task "redis" {
      driver = "docker"

      config {
        image   = "@REGISTRY@/redis:7"
        ports   = ["main"]
        command = "/bin/sh"
        args = ["-c", <<-END
          sleep 2
          exec /usr/bin/redis-server --save '' --protected-mode no
        END
        ]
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
