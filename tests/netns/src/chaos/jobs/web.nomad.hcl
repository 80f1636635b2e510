# nginx, which a changed key restarts, and which takes a moment to start. It has an address from a pool.
job "web" {
  disruption {
    max_unavailable = 1
  }

  group "web" {
    count = 3

    update {
      min_healthy_time = "1s"
      max_parallel     = 1
      # BROKEN_UPDATE
    }

    restart {
      attempts = 100
      interval = "5m"
      delay    = "1s"
      mode     = "delay"
    }

    reschedule {
      delay          = "5s"
      delay_function = "constant"
      unlimited      = true
    }

    ephemeral_disk {
      size = 20
    }

    network {
      port "main" { to = 8080 }
    }

    service {
      name = "web"
      port = "main"
      tags = ["urlprefix-/", "urlprefix-:8000 proto=tcp pool=lan"]
      check {
        type     = "http"
        path     = "/"
        interval = "1s"
        timeout  = "10s"
      }
    }

    migrate {
      min_healthy_time = "1s"
    }

    task "nginx" {
      driver = "docker"

      template {
        destination = "local/nginx.conf"
        splay       = "1s"
        data        = <<-END
          daemon off;
          user web;
          pid /tmp/nginx.pid;
          events {}
          http {
            access_log off;
            client_body_temp_path /tmp;
            proxy_temp_path /tmp;
            fastcgi_temp_path /tmp;
            uwsgi_temp_path /tmp;
            scgi_temp_path /tmp;
            server {
              listen 8080;
              location = / {
                return 200 "{{ key "chaos/greeting" }}";
              }
            }
          }
        END
      }

      config {
        image   = "@REGISTRY@/nginx:1"
        ports   = ["main"]
        command = "/bin/sh"
        args = ["-c", <<-END
          sleep 2
          exec /usr/sbin/nginx -e stderr -c /local/nginx.conf
        END
        ]
      }

      env {
        REVISION = "@REVISION@"
      }

      resources {
        cpu    = 50
        memory = 64
      }
    }
  }
}
