type      = "host"
name      = "database" # what jobs name as `source`
plugin_id = "mkdir"    # built in: a directory in the agent's data directory

# Which node gets the volume. Set `node_id` to choose one yourself.
node_pool = "default"

constraint {
  attribute = "${attr.kernel.name}"
  value     = "linux"
}

# How jobs may use it.
capability {
  access_mode     = "single-node-writer"
  attachment_mode = "file-system"
}

# Tasks of the `exec` driver run as the user `nobody`.
parameters {
  mode = "0750"
  uid  = 65534
  gid  = 65534
}

# Needs a `backup_store` in the configuration of the node.
# backup {
#   schedule   = "@daily"
#   pause      = true # freeze the writers while the last changes are read
#   keep_daily = 14
# }

# Lets a drain move the volume to another node.
# move {
#   on_drain = true
# }
