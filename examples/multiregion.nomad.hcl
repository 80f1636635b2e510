# One web service in two linked regions. An update reaches `eu` only after it is healthy in `us`. If a region is lost,
# the other one answers its requests at once, and runs its allocations after ten seconds.
#
#   meshctl job run examples/multiregion.nomad.hcl
#   meshctl region export -region us hello
#   meshctl region export -region eu hello
#   meshctl job status hello
#   curl -H 'Host: hello.example.com' http://127.0.0.1:9999/
job "hello" {
  multiregion {
    strategy {
      max_parallel = 1
      on_failure   = "fail_all"
    }

    # Short, to try it out. The defaults are 2m and 30s.
    takeover {
      after        = "10s"
      return_after = "5s"
    }

    region "us" {
      count = 2
    }

    region "eu" {
      count = 2
    }
  }

  update {
    min_healthy_time = "1s"
    auto_revert      = true
  }

  group "web" {
    # Each region uses its own count instead.
    count = 0

    network {
      mode = "bridge"
      port "http" {}
    }

    service {
      name = "hello"
      port = "http"
      tags = ["urlprefix-hello.example.com/"]

      meta = {
        vip_port = "80"
        # Where requests go while no local instance is healthy.
        "mesh.failover" = "us, eu"
      }

      check {
        type     = "http"
        path     = "/"
        interval = "1s"
        timeout  = "1s"
      }
    }

    task "httpd" {
      driver = "exec"

      config {
        command = "/bin/sh"
        args = ["-c", <<-EOT
          mkdir -p /local/www
          echo "hello from $NOMAD_REGION, web[$NOMAD_ALLOC_INDEX]" > /local/www/index.html
          exec /bin/busybox httpd -f -p "$NOMAD_PORT_http" -h /local/www
        EOT
        ]
      }

      resources {
        cpu    = 50
        memory = 32
      }
    }
  }
}
