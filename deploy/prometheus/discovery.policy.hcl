# What Prometheus needs to read the metrics of all namespaces, and to discover the nodes through Consul's API.
# For Consul's own ACLs, remove the first block.

namespace "*" {
  capabilities = ["read-job"]
}

agent_prefix "" {
  policy = "read"
}

node_prefix "" {
  policy = "read"
}

service "nomad-client" {
  policy = "read"
}
