# Two nginx containers behind one virtual address and an HTTP route.
#
#   meshctl job run example.nomad.hcl
#   curl http://$(dig +short @127.0.0.1 -p 8600 web.cluster)/
#   curl -H 'Host: web.example.com' http://127.0.0.1:9999/
job "web" {
  group "web" {
    count = 2

    network {
      # `to` is the port in the container, and also that of the service's virtual address.
      port "http" {
        to = 80
      }
    }

    service {
      name = "web"
      port = "http"
      tags = ["urlprefix-web.example.com/"]

      check {
        type     = "http"
        path     = "/"
        interval = "2s"
        timeout  = "1s"
      }
    }

    task "nginx" {
      driver = "docker"

      config {
        image = "nginx:alpine"
        ports = ["http"]
      }

      resources {
        cpu    = 100
        memory = 128
      }
    }
  }
}
