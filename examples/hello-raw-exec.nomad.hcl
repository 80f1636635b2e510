# The job of `meshctl dev -example` without root or eBPF. Its tasks are plain processes in the host's network. There
# are no virtual addresses, so service front calls service web through the ingress.
#
#   curl http://127.0.0.1:9999/ ── ingress ──> front ── ingress, /web ──> web, web
job "hello" {
  group "front" {
    count = 1

    network {
      port "http" {}
    }

    service {
      name = "front"
      port = "http"

      # The ingress sends all HTTP requests here that match no longer prefix.
      tags = ["urlprefix-/"]

      check {
        type     = "http"
        path     = "/health"
        interval = "2s"
        timeout  = "1s"
      }
    }

    task "server" {
      driver = "raw_exec"

      # /proc/self/exe is the node's own meshctl binary, which has a small web server for examples.
      config {
        command = "/proc/self/exe"
        args    = ["example-server", "-bind", "${NOMAD_IP_http}", "-port", "${NOMAD_PORT_http}", "-upstream", "http://127.0.0.1:9999/web"]
      }

      resources {
        cpu    = 50
        memory = 64
      }
    }
  }

  group "web" {
    count = 2

    network {
      port "http" {}
    }

    service {
      name = "web"
      port = "http"

      # The ingress balances requests for /web over both instances.
      tags = ["urlprefix-/web"]

      check {
        type     = "http"
        path     = "/health"
        interval = "2s"
        timeout  = "1s"
      }
    }

    task "server" {
      driver = "raw_exec"

      # /proc/self/exe is the node's own meshctl binary, which has a small web server for examples.
      config {
        command = "/proc/self/exe"
        args    = ["example-server", "-bind", "${NOMAD_IP_http}", "-port", "${NOMAD_PORT_http}"]
      }

      resources {
        cpu    = 50
        memory = 64
      }
    }
  }
}
