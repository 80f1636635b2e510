job "shop" {
  namespace = "blue"

  group "web" {
    network {
      mode = "bridge"
      port "metrics" {}
    }
    service {
      name = "web"
      port = "8080"
      connect {
        sidecar_service {
          proxy {
            config {
              protocol                 = "http"
              local_request_timeout_ms = 1500
              envoy_stats_tags         = ["team=shop"]
            }
            upstreams {
              destination_name = "billing"
              local_bind_port  = 9000
              config {
                limits {
                  max_connections = 8
                }
              }
            }
            expose {
              path {
                path            = "/metrics"
                local_path_port = 8080
                listener_port   = "metrics"
              }
            }
            transparent_proxy {
              exclude_outbound_ports = [25]
            }
          }
        }
      }
    }
    service {
      name = "api"
      task = "server"
      connect {
        native = true
      }
    }
    task "server" {
      driver = "exec"
      config {
        command = "/bin/true"
      }
    }
  }

  group "gateways" {
    network {
      mode = "bridge"
    }
    service {
      name = "edge"
      connect {
        gateway {
          proxy {
            envoy_gateway_bind_addresses "all" {
              address = "0.0.0.0"
              port    = 8080
            }
          }
          ingress {
            tls {
              enabled = true
            }
            listener {
              port     = 8080
              protocol = "tcp"
              service {
                name = "web"
              }
            }
          }
        }
      }
    }
    service {
      name = "exit"
      connect {
        gateway {
          terminating {
            service {
              name    = "billing"
              ca_file = "/etc/ssl/certs/ca-certificates.crt"
              sni     = "billing.example"
            }
          }
        }
      }
    }
  }
}
