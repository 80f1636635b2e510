# The job of `meshctl dev -example`: an HTTP route to service front, which calls service web by name.
#
#   curl http://127.0.0.1:9999/ ── ingress ──> front ── web.cluster ──> web, web
job "hello" {
  group "front" {
    count = 1

    network {
      mode = "bridge"
      port "http" {}
    }

    service {
      name = "front"
      port = "http"

      # The ingress sends all HTTP requests here.
      tags = ["urlprefix-/"]

      check {
        type     = "http"
        path     = "/health"
        interval = "2s"
        timeout  = "1s"
      }
    }

    task "server" {
      driver = "exec"

      # /proc/self/exe is the node's own meshctl binary, which has a small web server for examples.
      config {
        command = "/proc/self/exe"
        args    = ["example-server", "-port", "${NOMAD_PORT_http}", "-upstream", "http://web.cluster/"]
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
      mode = "bridge"
      port "http" {}
    }

    service {
      name = "web"
      port = "http"

      # Also opens port 8081 on every node, where the kernel balances connections.
      tags = ["urlprefix-:8081 proto=tcp"]

      # The port of the service's virtual address; the instances listen on ports that the scheduler chooses.
      meta {
        vip_port = "80"
      }

      check {
        type     = "http"
        path     = "/health"
        interval = "2s"
        timeout  = "1s"
      }
    }

    task "server" {
      driver = "exec"

      # /proc/self/exe is the node's own meshctl binary, which has a small web server for examples.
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
