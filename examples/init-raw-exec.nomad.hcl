# Two small web servers behind an HTTP route. They are plain processes in the host's network, and so need neither root
# nor eBPF.
#
#   meshctl job run example.nomad.hcl
#   curl http://127.0.0.1:9999/
#   dig +short @127.0.0.1 -p 8600 web.service.cluster SRV
job "web" {
  group "web" {
    count = 2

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
