# What Prometheus needs to discover the nodes through Consul's API. Reading metrics needs no token.

agent_prefix "" {
  policy = "read"
}

node_prefix "" {
  policy = "read"
}

service "nomad-client" {
  policy = "read"
}
