# Two services behind the ALB of main.tf. Both run a small web server from Docker Hub.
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
      port "http" {
        to = 5678
      }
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
      driver = "docker"

      config {
        image = "hashicorp/http-echo:1.0"
        args  = ["-text=hello from api[${NOMAD_ALLOC_INDEX}]"]
        ports = ["http"]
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
      port "http" {
        to = 5678
      }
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
      driver = "docker"

      config {
        image = "hashicorp/http-echo:1.0"
        args  = ["-text=hello from web[${NOMAD_ALLOC_INDEX}]"]
        ports = ["http"]
      }

      resources {
        cpu    = 50
        memory = 64
      }
    }
  }
}
