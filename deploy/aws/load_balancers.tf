locals {
  # The key of the target group that gets what no rule matches. No service can have this name.
  default_target = "_default"

  ingress_target = { port = local.ports.ingress, health_port = local.ports.health, health_path = "/health" }

  # An ALB takes gRPC only by HTTPS, and refuses to send it to a target group for HTTP/1.1. This rule comes after
  # the kernel ports, and before the rules that follow the tags.
  grpc_targets = {
    for name, lb in var.load_balancers :
    name => merge(local.ingress_target, { grpc = true, priority = lb.follow_tags == null ? 50000 : 9999 })
  }

  following_lb = one([for name, lb in var.load_balancers : name if lb.follow_tags != null])
  slot_ports   = local.following_lb == null ? [] : range(local.ports.slots, local.ports.slots + var.load_balancers[local.following_lb].slots)

  # An ALB checks only target groups that a rule names, and the servers find the slots by these rules. No request matches
  # them, because nobody has this address.
  slot_targets = {
    for index, port in local.slot_ports : "_slot${port}" => {
      port        = port
      health_port = local.ports.health
      health_path = "/health/slots/${port}/alb"
      priority    = 49000 + index
      hosts       = ["slot-${port}.meshctl.invalid"]
      sources     = ["192.0.2.0/32"]
    }
  }

  targets = {
    for name, lb in var.load_balancers : name => merge(
      { (local.default_target) = local.ingress_target },
      { for key in ["_grpc"] : key => local.grpc_targets[name] if lb.type == "application" && lb.https != null },
      { for key, target in local.slot_targets : key => target if name == local.following_lb },
      {
        for service, port in lb.kernel_ports :
        service => merge(port, { health_port = local.ports.health, health_path = "/health/${service}" })
      },
    )
  }
}

module "load_balancers" {
  source   = "./modules/load-balancer"
  for_each = var.load_balancers

  name                      = "${var.name}-${each.key}"
  type                      = each.value.type
  vpc_id                    = data.aws_vpc.this.id
  subnet_ids                = each.value.subnet_ids
  internal                  = each.value.internal
  allowed_cidrs             = each.value.allowed_cidrs
  https                     = each.value.https
  idle_timeout              = each.value.idle_timeout
  targets                   = local.targets[each.key]
  default_target            = local.default_target
  target_security_group_ids = { for dc in each.value.datacenters : dc => aws_security_group.datacenter[dc].id }
  listener_tags             = each.value.follow_tags == true ? { "meshctl:follow-tags" = "true" } : {}
  tags                      = local.tags

  preserve_client_ip          = each.value.preserve_client_ip
  unhealthy_draining_interval = each.value.unhealthy_draining_interval
}

module "web_interface" {
  source = "./modules/load-balancer"
  count  = var.web_interface == null ? 0 : 1

  name                      = "${var.name}-ui"
  type                      = "application"
  vpc_id                    = data.aws_vpc.this.id
  subnet_ids                = var.web_interface.subnet_ids
  internal                  = var.web_interface.internal
  allowed_cidrs             = var.web_interface.allowed_cidrs
  https                     = { certificate_arn = var.web_interface.certificate_arn }
  default_target            = local.default_target
  target_security_group_ids = { servers = aws_security_group.cluster["servers"].id }
  tags                      = local.tags

  # Servers close connections that are silent for 120 s.
  idle_timeout = 115

  targets = {
    (local.default_target) = {
      port        = local.ports.api
      https       = true
      health_port = local.ports.api
      health_path = "/v1/agent/health"
    }
  }
}
