job "demo" {
  group "web" {
    count = 6

    network {
      port "http" { to = 80 }
    }

    service {
      name = "web"
      port = "http"
      tags = ["urlprefix-:80 proto=tcp", "urlprefix-/"]
      meta {
        vip_port = "80"
      }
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
        image = "@REGISTRY@/nginx:1"
        ports = ["http"]
      }
      resources {
        cpu    = 100
        memory = 64
      }
    }
  }
}
