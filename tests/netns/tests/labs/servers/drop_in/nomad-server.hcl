name       = "@NAME@"
datacenter = "dc1"
data_dir   = "@DIR@"
bind_addr  = "0.0.0.0"

server {
  enabled          = true
  bootstrap_expect = 3
  encrypt          = "Zr5kH2wQ9tB7vM1xJ4cN8aYd3FgU6eLs0PiOq2WmT7E="
}

acl {
  enabled = true
}

consul {
  address = "127.0.0.1:8500"
}
