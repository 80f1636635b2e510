job "web" {
  datacenters = ["dc1"]

  group "web" {
    count = 2

    constraint {
      operator = "distinct_hosts"
      value    = "true"
    }

    update {
      min_healthy_time = "1s"
    }

    network {
      port "http" {}
    }

    service {
      name = "web"
      port = "http"
      tags = ["urlprefix-/"]

      check {
        type     = "http"
        path     = "/health"
        interval = "1s"
        timeout  = "1s"
      }
    }

    task "web" {
      driver = "raw_exec"

      config {
        command = "@MESHCTL@"
        args    = ["example-server", "-port", "${NOMAD_PORT_http}"]
      }
    }
  }
}
