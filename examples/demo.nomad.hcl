# Six nginx instances behind port 80 of every node, behind one virtual address, and behind port 9999 for who asks for web.example.
# Each answers with the client's address as it sees it, and logs it: the address is the client's own, whichever node the request came
# in at, but for web.example the node's, which reads each request.
variable "instances" {
  description = "How many to run; they spread over the nodes."
  default     = 6
}

job "demo" {
  datacenters = ["*"]
  type        = "service"

  # nginx either serves at once or not at all. The default is ten seconds.
  update {
    min_healthy_time = "1s"
  }

  constraint {
    attribute = "${attr.kernel.name}"
    value     = "linux"
  }

  group "web" {
    count = var.instances

    # When its node is drained.
    migrate {
      max_parallel     = 3
      min_healthy_time = "1s"
    }

    restart {
      attempts = 3
      interval = "1m"
      delay    = "2s"
      mode     = "delay"
    }

    network {
      mode = "bridge"
      port "http" {
        to = 8080
      }
    }

    service {
      name = "web"
      port = "http"
      tags = ["urlprefix-:80 proto=tcp", "urlprefix-web.example/"]

      meta {
        vip_port = "80"
      }

      check {
        name     = "answers"
        type     = "http"
        path     = "/"
        interval = "2s"
        timeout  = "1s"
      }
    }

    task "nginx" {
      driver = "exec"

      # The backslashes keep nginx's own variables out of the shell's hands.
      config {
        command = "/bin/sh"
        args = ["-c", <<-EOT
          mkdir -p /local/nginx
          # Opening /dev/stdout by its path needs rights that a task's user does not have; the pipe's reader has it open.
          rm -f /local/nginx/access && mkfifo /local/nginx/access
          cat /local/nginx/access &
          head -c 300000 /dev/zero > /local/nginx/slow
          cat > /local/nginx/nginx.conf <<CONF
          daemon off;
          pid /local/nginx/pid;
          worker_processes 1;
          error_log stderr;
          events {}
          http {
            keepalive_requests 1000000; # by default nginx closes a connection after 1,000 requests
            client_body_temp_path /local/nginx;
            proxy_temp_path /local/nginx;
            fastcgi_temp_path /local/nginx;
            uwsgi_temp_path /local/nginx;
            scgi_temp_path /local/nginx;
            log_format line '\$remote_addr:\$remote_port \$request_method \$request_uri \$status';
            access_log /local/nginx/access line;
            server {
              listen ${NOMAD_PORT_http};
              listen [::]:${NOMAD_PORT_http};
              location = /slow {
                limit_rate 100k;
                alias /local/nginx/slow;
              }
              location / {
                default_type text/plain;
                return 200 "alloc=${NOMAD_ALLOC_ID} index=${NOMAD_ALLOC_INDEX} client=\$remote_addr:\$remote_port\n";
              }
            }
          }
          CONF
          exec /usr/sbin/nginx -e stderr -p /local/nginx -c /local/nginx/nginx.conf
        EOT
        ]
      }

      env {
        DEMO = "web"
      }

      resources {
        cpu    = 100
        memory = 64
      }

      logs {
        max_files     = 3
        max_file_size = 5
      }

      kill_timeout = "5s"
      kill_signal  = "SIGQUIT"
    }
  }
}
