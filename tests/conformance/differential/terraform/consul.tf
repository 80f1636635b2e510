# Every resource and data source of Terraform's Consul provider that meshctl supports. `changed` alters each resource.

terraform {
  required_providers {
    consul = {
      source = "hashicorp/consul"
    }
  }
}

variable "changed" {
  type = bool
}

locals {
  word   = var.changed ? "second" : "first"
  number = var.changed ? 20 : 10
}

# Access control

resource "consul_acl_policy" "main" {
  name        = "main"
  description = local.word
  datacenters = ["dc1"]
  rules       = "key_prefix \"${local.word}/\" { policy = \"read\" }"
}

resource "consul_acl_policy" "attached" {
  name  = "attached"
  rules = "operator = \"read\""
}

resource "consul_acl_role" "main" {
  name        = "main"
  description = local.word
  policies    = [consul_acl_policy.main.id]
  service_identities {
    service_name = "web"
    datacenters  = ["dc1"]
  }
  node_identities {
    node_name  = "n1"
    datacenter = "dc1"
  }
  templated_policies {
    template_name = "builtin/service"
    template_variables {
      name = local.word
    }
  }
}

resource "consul_acl_role" "plain" {
  name = "plain"
  lifecycle {
    ignore_changes = [policies]
  }
}

resource "consul_acl_token" "main" {
  accessor_id = "ab0e8a1c-6f4b-4c57-9d0a-3e5d7c9f0b21"
  description = local.word
  policies    = [consul_acl_policy.main.name]
  roles       = [consul_acl_role.main.name]
  local       = true
  service_identities {
    service_name = "web"
  }
  templated_policies {
    template_name = "builtin/dns"
  }
  templated_policies {
    template_name = "builtin/node"
    datacenters   = ["dc1"]
    template_variables {
      name = "n1"
    }
  }
}

resource "consul_acl_token" "plain" {
  lifecycle {
    ignore_changes = [policies, roles]
  }
}

resource "consul_acl_role_policy_attachment" "main" {
  role_id = consul_acl_role.plain.id
  policy  = consul_acl_policy.attached.name
}

resource "consul_acl_token_policy_attachment" "main" {
  token_id = consul_acl_token.plain.id
  policy   = "builtin/global-read-only"
}

resource "consul_acl_token_role_attachment" "main" {
  token_id   = consul_acl_token.plain.id
  role       = consul_acl_role.plain.name
  depends_on = [consul_acl_token_policy_attachment.main]
}

resource "consul_acl_auth_method" "main" {
  name           = "nomad-workloads"
  type           = "jwt"
  display_name   = "Workloads"
  description    = local.word
  max_token_ttl  = "${local.number}m0s"
  token_locality = "local"
  config_json = jsonencode({
    JWKSURL          = "http://127.0.0.1:4646/.well-known/jwks.json"
    JWTSupportedAlgs = ["RS256"]
    BoundAudiences   = ["consul.io"]
    ClaimMappings = {
      nomad_namespace = "nomad_namespace"
      nomad_service   = "nomad_service"
    }
  })
}

resource "consul_acl_binding_rule" "services" {
  auth_method = consul_acl_auth_method.main.name
  description = local.word
  selector    = "\"nomad_service\" in value"
  bind_type   = "service"
  bind_name   = "$${value.nomad_service}"
}

resource "consul_acl_binding_rule" "tasks" {
  auth_method = consul_acl_auth_method.main.name
  selector    = "\"nomad_service\" not in value"
  bind_type   = "role"
  bind_name   = "nomad-$${value.nomad_namespace}-tasks"
}

resource "consul_acl_binding_rule" "templated" {
  auth_method = consul_acl_auth_method.main.name
  bind_type   = "templated-policy"
  bind_name   = "builtin/service"
  bind_vars {
    name = "$${value.nomad_service}"
  }
}

# Keys, the catalog and operations

resource "consul_keys" "main" {
  key {
    path   = "app/word"
    value  = local.word
    flags  = local.number
    delete = true
  }
}

resource "consul_key_prefix" "main" {
  path_prefix = "prefix/"
  subkeys     = { "a/b" = local.word }
  subkey {
    path  = "flagged"
    value = "x"
    flags = local.number
  }
}

resource "consul_node" "main" {
  name    = "outside"
  address = "192.0.2.4"
  meta    = { rack = local.word }
}

resource "consul_service" "main" {
  name    = "db"
  node    = consul_node.main.name
  address = "192.0.2.5"
  port    = 5432
  tags    = ["primary", local.word]
  meta    = { version = local.word }
  weights = { passing = local.number, warning = 2 }
  check {
    check_id = "db-http"
    name     = "HTTP"
    notes    = local.word
    status   = "passing"
    http     = "http://192.0.2.5/health"
    method   = "GET"
    interval = "5s"
    timeout  = "1s"
    header {
      name  = "X-Check"
      value = ["a", "b"]
    }
  }
}

resource "consul_service" "plain" {
  name = "plain"
  node = consul_node.main.name
}

resource "consul_agent_service" "main" {
  name    = "local"
  address = "127.0.0.1"
  port    = 8000 + local.number
  tags    = [local.word]
}

resource "consul_catalog_entry" "main" {
  node    = "legacy"
  address = "192.0.2.7"
  service {
    id   = "legacy"
    name = "legacy"
    port = local.number
  }
}

resource "consul_prepared_query" "main" {
  name             = "nearest-db"
  service          = "db"
  only_passing     = true
  near             = "_agent"
  tags             = ["primary", "!${local.word}"]
  node_meta        = { rack = local.word }
  service_meta     = { version = local.word }
  ignore_check_ids = ["db-http"]
  failover {
    nearest_n   = 2
    datacenters = ["dc2"]
  }
  dns {
    ttl = "${local.number}s"
  }
}

resource "consul_prepared_query" "template" {
  name    = "geo"
  service = "$${match(1)}"
  template {
    type              = "name_prefix_match"
    regexp            = "^geo-(.*)$"
    remove_empty_tags = var.changed
  }
}

resource "consul_autopilot_config" "main" {
  cleanup_dead_servers      = var.changed
  last_contact_threshold    = "${local.number}s"
  max_trailing_logs         = 10 * local.number
  server_stabilization_time = "${local.number}s"
}

resource "consul_intention" "main" {
  source_name      = "web"
  destination_name = "db"
  action           = var.changed ? "deny" : "allow"
  description      = local.word
  meta             = { owner = local.word }
}

# Config entries with resources of their own

resource "consul_config_entry_service_defaults" "plain" {
  name     = "plain"
  protocol = var.changed ? "grpc" : "http"
  # The provider puts these blocks into its state whatever it reads, so its plan is empty only if they are here.
  expose {
    checks = false
  }
  mesh_gateway {
    mode = ""
  }
  transparent_proxy {
    outbound_listener_port = 0
    dialed_directly        = false
  }
}

resource "consul_config_entry_service_defaults" "full" {
  name                        = "full"
  protocol                    = "http"
  mode                        = "transparent"
  mutual_tls_mode             = "strict"
  meta                        = { owner = local.word }
  balance_inbound_connections = "exact_balance"
  max_inbound_connections     = local.number
  local_connect_timeout_ms    = 1000
  local_request_timeout_ms    = 2000
  mesh_gateway {
    mode = "local"
  }
  transparent_proxy {
    outbound_listener_port = 15001
    dialed_directly        = true
  }
  expose {
    checks = true
    paths {
      path            = "/metrics"
      protocol        = "http"
      local_path_port = 8080
      listener_port   = 21500
    }
  }
  upstream_config {
    defaults {
      connect_timeout_ms = 500
      mesh_gateway {
        mode = "local"
      }
      limits {
        max_connections         = local.number
        max_pending_requests    = 0
        max_concurrent_requests = 3
      }
      passive_health_check {
        interval                  = "5s"
        base_ejection_time        = "30s"
        max_failures              = 3
        enforcing_consecutive_5xx = 100
        max_ejection_percent      = 50
      }
    }
    overrides {
      name     = "db"
      protocol = "tcp"
      mesh_gateway {
        mode = "remote"
      }
      limits {
        max_connections = 5
      }
      passive_health_check {
        interval           = "10s"
        base_ejection_time = "1m0s"
        max_failures       = 1
      }
    }
  }
}

resource "consul_config_entry_service_resolver" "main" {
  name            = "shop"
  default_subset  = "v1"
  connect_timeout = "${local.number}s"
  request_timeout = "5s"
  subsets {
    name         = "v1"
    filter       = "Service.Meta.version == v1"
    only_passing = true
  }
  subsets {
    name         = "v2"
    filter       = "Service.Meta.version == v2"
    only_passing = false
  }
  failover {
    subset_name = "*"
    targets {
      service = "fallback"
    }
  }
  load_balancer {
    policy = "ring_hash"
    hash_policies {
      field       = "header"
      field_value = "x-user"
    }
    ring_hash_config {
      minimum_ring_size = 16
      maximum_ring_size = 64
    }
  }
  depends_on = [consul_config_entry.proxy_defaults]
}

resource "consul_config_entry_service_splitter" "main" {
  name = consul_config_entry_service_resolver.main.name
  splits {
    service        = "shop"
    service_subset = "v1"
    weight         = 100 - local.number
    request_headers {
      set = { "X-Version" = "v1" }
    }
  }
  splits {
    service        = "shop"
    service_subset = "v2"
    weight         = local.number
  }
}

resource "consul_config_entry_service_router" "main" {
  name = consul_config_entry_service_splitter.main.name
  routes {
    match {
      http {
        path_prefix = "/${local.word}"
        methods     = ["GET"]
        header {
          name    = "x-debug"
          present = true
        }
        query_param {
          name  = "v"
          exact = "2"
        }
      }
    }
    destination {
      service               = "admin"
      prefix_rewrite        = "/"
      request_timeout       = "10s"
      idle_timeout          = "1m0s"
      num_retries           = 2
      retry_on_status_codes = [503]
    }
  }
}

resource "consul_config_entry_service_intentions" "main" {
  name = "shop"
  meta = { owner = local.word }
  sources {
    name       = "web"
    type       = "consul"
    precedence = 9
    permissions {
      action = "allow"
      # The provider does not send `path_prefix` here.
      http {
        path_exact = "/${local.word}"
        methods    = ["GET"]
      }
    }
  }
  sources {
    name       = "*"
    type       = "consul"
    precedence = 8
    action     = "deny"
  }
  depends_on = [consul_config_entry.proxy_defaults]
}

# Config entries as JSON. The provider compares what it reads with this, so each has the defaults that Consul adds.

resource "consul_config_entry" "proxy_defaults" {
  kind = "proxy-defaults"
  name = "global"
  config_json = jsonencode({
    Config           = { protocol = "http", local_connect_timeout_ms = local.number, other = { list = [1, "2"] } }
    AccessLogs       = {}
    Expose           = {}
    MeshGateway      = {}
    TransparentProxy = {}
  })
}

locals {
  entries = {
    "service-defaults/json" = {
      Protocol         = "http"
      TransparentProxy = {}
      UpstreamConfig = {
        Defaults = {
          Limits             = { MaxConnections = 0 }
          PassiveHealthCheck = { Interval = "${local.number}s", MaxFailures = 2, BaseEjectionTime = "30s" }
        }
      }
    }
    "service-resolver/json" = {
      ConnectTimeout = "${local.number}s"
      Subsets        = { v1 = { Filter = "Service.Meta.version == v1" } }
      LoadBalancer = {
        Policy       = "maglev"
        HashPolicies = [{ Field = "cookie", FieldValue = "id", CookieConfig = { TTL = "1h" } }]
      }
    }
    "service-resolver/moved" = {
      Redirect = { Service = local.word }
    }
    "service-splitter/split" = {
      Splits = [{ Weight = 33.33, Service = "a" }, { Weight = 66.67, Service = local.word }]
    }
    "service-router/routed" = {
      Routes = [
        { Match = { HTTP = { PathExact = "/${local.word}" } }, Destination = { Service = "a", RequestTimeout = "1s" } },
        { Destination = { Service = "b" } },
      ]
    }
    "service-intentions/json" = {
      Sources = [
        { Name = "z", Action = "allow", Precedence = 9, Type = "consul", Description = local.word },
        { Name = "*", Action = "deny", Precedence = 8, Type = "consul" },
      ]
    }
    "ingress-gateway/edge" = {
      TLS = { Enabled = false }
      Listeners = [{
        Port     = 8000 + local.number
        Protocol = "http"
        Services = [{ Name = "a", Hosts = ["a.example.com"], PassiveHealthCheck = { Interval = "5s" } }]
      }]
    }
    "terminating-gateway/egress" = {
      Services = [{ Name = "billing", SNI = "${local.word}.example.com", CAFile = "/etc/ca.pem" }]
    }
    "exported-services/default" = {
      Services = [{ Name = local.word, Consumers = [{ Peer = "eu" }] }]
    }
    "mesh/mesh" = {
      TransparentProxy = { MeshDestinationsOnly = var.changed }
    }
  }
}

resource "consul_config_entry" "json" {
  for_each    = local.entries
  kind        = dirname(each.key)
  name        = basename(each.key)
  config_json = jsonencode(each.value)
  depends_on  = [consul_config_entry.proxy_defaults]
}

# Data sources

data "consul_acl_auth_method" "main" {
  name = consul_acl_auth_method.main.name
}

data "consul_acl_policy" "main" {
  name = consul_acl_policy.main.name
}

data "consul_acl_role" "main" {
  name = consul_acl_role.main.name
}

data "consul_acl_token" "main" {
  accessor_id = consul_acl_token.main.id
}

data "consul_acl_token_secret_id" "main" {
  accessor_id = consul_acl_token.main.id
}

data "consul_agent_config" "main" {}

data "consul_autopilot_health" "main" {}

data "consul_config_entry" "main" {
  kind = "service-defaults"
  name = consul_config_entry_service_defaults.full.name
}

data "consul_datacenters" "main" {}

data "consul_key_prefix" "main" {
  path_prefix = consul_key_prefix.main.path_prefix
}

data "consul_nodes" "main" {}

data "consul_service" "main" {
  name = consul_service.main.name
}

data "consul_service_health" "main" {
  name = consul_service.main.name
}

data "consul_services" "main" {}
