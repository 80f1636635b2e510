name       = "@NAME@"
datacenter = "dc1"
data_dir   = "@DIR@"

client {
  enabled           = true
  network_interface = "eth0"

  options = {
    "driver.raw_exec.enable" = "1"
  }
}

acl {
  enabled = true
}

consul {
  address = "127.0.0.1:8500"
}
