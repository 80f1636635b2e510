datacenter  = "dc1"
data_dir    = "@DIR@"
node_name   = "@NAME@"
bind_addr   = "{{ GetInterfaceIP \"eth0\" }}"
client_addr = "127.0.0.1"
encrypt     = "q0XG1d3nW8m7c9yJ5uVb2KfR6sLhT4pZaE1oNiYxC8U="
retry_join  = ["10.77.0.21", "10.77.0.22", "10.77.0.23"]

raft_protocol        = 3
disable_update_check = true

performance {
  raft_multiplier = 1
}

service {
  name = "node-exporter"
  port = 9100
}
