# Two services behind the ALB of main.tf. Both run the small web server in the node's own meshctl binary.
#
#   ALB ── /api/* ──> port 80, in the kernel ──> api, api    (datacenter private)
#       └─ others ──> port 9999, the ingress ──> web, web    (datacenter public)
job "shop" {
  datacenters = ["public", "private"]

  group "api" {
    count = 2

    constraint {
      attribute = "${node.datacenter}"
      value     = "private"
    }

    spread {
      attribute = "${attr.platform.aws.placement.availability-zone}"
    }

    network {
      mode = "bridge"
      port "http" {}
    }

    service {
      name = "api"
      port = "http"

      # The ALB keeps its connections, so the port is declared as HTTP. drain_timeout exceeds the ALB's idle timeout.
      tags = ["urlprefix-:80 proto=tcp app_protocol=http drain_timeout=65s"]

      # The ALB spreads requests over the nodes, so each node keeps them for its own instances.
      meta = { "mesh.node" = "prefer" }

      check {
        type     = "http"
        path     = "/health"
        interval = "2s"
        timeout  = "1s"
      }
    }

    task "server" {
      driver = "exec"

      # Longer than the longest request, because this program does not finish open requests when it is stopped.
      shutdown_delay = "5s"

      config {
        command = "/proc/self/exe"
        args    = ["example-server", "-port", "${NOMAD_PORT_http}"]
      }

      resources {
        cpu    = 50
        memory = 64
      }
    }
  }

  group "web" {
    count = 2

    constraint {
      attribute = "${node.datacenter}"
      value     = "public"
    }

    spread {
      attribute = "${attr.platform.aws.placement.availability-zone}"
    }

    network {
      mode = "bridge"
      port "http" {}
    }

    service {
      name = "web"
      port = "http"

      # The ingress sends all HTTP requests here.
      tags = ["urlprefix-/"]
      meta = { "mesh.node" = "prefer" }

      check {
        type     = "http"
        path     = "/health"
        interval = "2s"
        timeout  = "1s"
      }
    }

    task "server" {
      driver = "exec"

      # Longer than the longest request, because this program does not finish open requests when it is stopped.
      shutdown_delay = "5s"

      config {
        command = "/proc/self/exe"
        args    = ["example-server", "-port", "${NOMAD_PORT_http}"]
      }

      resources {
        cpu    = 50
        memory = 64
      }
    }
  }
}
