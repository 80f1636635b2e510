# Two services behind the ALB of main.tf. Both run a small web server from Docker Hub.
#
#   ALB ── /api… ──> the ingress of any public node ──> api, api    (datacenter private, which the ALB does not reach)
#       └─ others ─> the kernel of a node with web  ──> web, web    (datacenter public)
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
      tags = ["urlprefix-/api"]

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
      tags = ["urlprefix-/"]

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
