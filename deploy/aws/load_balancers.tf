locals {
  # The key of the target group that gets what no rule matches. No service can have this name.
  default_target = "_default"

  ingress_target = { port = local.ports.ingress, health_port = local.ports.health, health_path = "/health" }

  # An ALB takes gRPC only by HTTPS, and refuses to send it to a target group for HTTP/1.1. This rule comes last.
  grpc_target = merge(local.ingress_target, { grpc = true, priority = 50000 })

  targets = {
    for name, lb in var.load_balancers : name => merge(
      { (local.default_target) = local.ingress_target },
      { for key in ["_grpc"] : key => local.grpc_target if lb.type == "application" && lb.https != null },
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
