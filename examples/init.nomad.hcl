# Two small web servers behind one virtual address. They need nothing on the node but meshctl.
#
#   meshctl job run example.nomad.hcl
#   curl http://$(dig +short @127.0.0.1 -p 8600 web.cluster)/
job "web" {
  group "web" {
    count = 2

    network {
      mode = "bridge"
      port "http" {}
    }

    service {
      name = "web"
      port = "http"
      tags = ["demo"]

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
