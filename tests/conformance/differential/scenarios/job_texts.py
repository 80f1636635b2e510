"""Job files with many kinds of blocks. They name a datacenter without nodes, so that nothing runs."""

SERVICE = """
variable "replicas" { default = 2 }
job "shop" {
  region      = "global"
  priority    = 50
  datacenters = ["nowhere"]
  meta { owner = "ops" }
  update {
    max_parallel = 2
    stagger      = "10s"
  }
  migrate { max_parallel = 2 }
  constraint {
    attribute = "${attr.kernel.version}"
    version   = ">= 5"
  }
  affinity {
    attribute = "${meta.rack}"
    value     = "r1"
  }
  spread {
    attribute = "${node.datacenter}"
    target "nowhere" { percent = 70 }
  }
  group "web" {
    count                 = var.replicas
    shutdown_delay        = "2s"
    max_client_disconnect = "1h"
    constraint { distinct_property = "${meta.rack}" }
    update {
      canary       = 1
      auto_promote = true
    }
    migrate { min_healthy_time = "1s" }
    reschedule { delay = "10s" }
    restart { attempts = 5 }
    ephemeral_disk {
      size   = 500
      sticky = true
    }
    scaling {
      max = 9
      policy {
        cooldown = "1m"
        check "load" { query = "cpu" }
      }
    }
    volume "cache" {
      type   = "host"
      source = "cache"
    }
    volume "data" {
      type            = "csi"
      source          = "data"
      access_mode     = "multi-node-multi-writer"
      attachment_mode = "file-system"
      mount_options { fs_type = "ext4" }
    }
    network {
      mode     = "bridge"
      hostname = "web-${NOMAD_ALLOC_INDEX}"
      port "http" { to = 80 }
      port "admin" { static = 9000 }
      dns { servers = ["192.0.2.53"] }
    }
    service {
      port        = "http"
      tags        = ["a"]
      canary_tags = ["b"]
      meta { version = "1" }
      tagged_addresses { wan = "192.0.2.1" }
      check {
        type     = "http"
        path     = "/health"
        interval = "5s"
        timeout  = "1s"
        header { Accept = ["text/plain"] }
        check_restart { limit = 2 }
      }
      check {
        name            = "rpc"
        type            = "grpc"
        port            = "admin"
        interval        = "5s"
        timeout         = "1s"
        grpc_use_tls    = true
        tls_skip_verify = true
      }
    }
    task "server" {
      driver       = "docker"
      user         = "www"
      leader       = true
      kill_timeout = "20s"
      env { MODE = "live" }
      config {
        image      = "shop:1"
        ports      = ["http"]
        pids_limit = 100
        labels { team = "ops" }
        sysctl = { "net.core.somaxconn" = "1024" }
        logging {
          type = "journald"
          config { tag = "shop" }
        }
        mount {
          type   = "tmpfs"
          target = "/tmp"
        }
      }
      resources {
        cpu    = 200
        memory = 64
        device "gpu" {}
      }
      logs { max_files = 3 }
      identity { env = true }
      artifact {
        source = "https://example.com/theme.zip"
        options { archive = "zip" }
      }
      template {
        data        = "{{ key \\"motd\\" }}"
        destination = "local/motd"
        change_mode = "script"
        change_script { command = "/reload" }
        wait {
          min = "1s"
          max = "3s"
        }
      }
      volume_mount {
        volume      = "cache"
        destination = "/cache"
      }
      scaling "cpu" {}
      scaling "mem" {
        min = 32
        max = 512
        policy { cooldown = "1h" }
      }
      service {
        name     = "shop-${NOMAD_ALLOC_INDEX}"
        provider = "consul"
        port     = "admin"
        check {
          type     = "script"
          command  = "/probe"
          interval = "5s"
          timeout  = "1s"
        }
      }
    }
    task "init" {
      driver = "exec"
      lifecycle { hook = "prestart" }
      restart { attempts = 500 }
      config { command = "/bin/true" }
      resources { cores = 1 }
    }
  }
}
"""

BATCH = """
job "report" {
  type        = "batch"
  datacenters = ["nowhere"]
  periodic {
    cron             = "@daily"
    time_zone        = "Europe/Berlin"
    prohibit_overlap = true
  }
  parameterized { meta_required = ["day"] }
  group "g" {
    task "t" {
      driver = "raw_exec"
      dispatch_payload { file = "input" }
      config {
        command = "/bin/echo"
        args    = ["${NOMAD_META_day}"]
      }
    }
  }
}
"""

SYSTEM = """
job "agent" {
  type        = "system"
  datacenters = ["nowhere"]
  group "g" {
    network {
      port "metrics" { static = 9100 }
    }
    service {
      name     = "agent"
      provider = "nomad"
      port     = "metrics"
    }
    task "t" {
      driver = "exec"
      config { command = "/bin/true" }
      csi_plugin {
        id   = "disks"
        type = "controller"
      }
    }
  }
}
"""

MESH = """
job "mesh" {
  datacenters = ["nowhere"]
  group "g" {
    network { mode = "bridge" }
    service {
      name = "front"
      port = "8080"
      connect {
        sidecar_service {
          proxy {
            upstreams {
              destination_name = "back"
              local_bind_port  = 9090
            }
          }
        }
      }
    }
    task "t" {
      driver = "docker"
      config { image = "front:1" }
    }
  }
}
"""

#: Valid only as HCL1.
HCL1 = r"""
job "old" {
  datacenters = "nowhere"
  update = { max_parallel = 2, stagger = "10s" }
  group "g" {
    count = "2"
    task "t" {
      driver = "docker"
      config = {
        image = "old:1"
        args  = ["${HOME:-/root}", "${lookup "a"}", "100%{"]
        labels { "com.example.team" = "ops" }
        port_map { http = 80 }
      }
      env { "discovery.type" = "single-node" DEBUG = true MASK = 0644 }
      env { "LATER" = 1.5 }
      template {
        destination = "local/a"
        data = <<-EOT
          one ${two}
            three\n
          EOT
      }
      resources { memory = 64 network { mbits = 1 port "http" {} } }
    }
  }
}
"""
