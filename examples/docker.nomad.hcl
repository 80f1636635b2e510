# Two nginx containers behind one virtual address.
#
#   meshctl job run example.nomad.hcl
#   curl http://$(dig +short @127.0.0.1 -p 8600 web.cluster)/
job "web" {
  group "web" {
    count = 2

    network {
      mode = "bridge"

      # `to` is the port in the container, and also that of the service's virtual address.
      port "http" {
        to = 80
      }
    }

    service {
      name = "web"
      port = "http"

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
      }

      resources {
        cpu    = 100
        memory = 128
      }
    }
  }
}
