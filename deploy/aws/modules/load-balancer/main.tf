# An ALB or NLB with its target groups, and the security group rules that lead to it and from it.

locals {
  is_alb         = var.type == "application"
  has_https      = var.https != null
  routed_targets = { for name, target in var.targets : name => target if name != var.default_target }

  # By port. On an NLB, a target with port 80 or 443 takes the place of the default one.
  listeners = merge(
    { 80 = { protocol = local.is_alb ? "HTTP" : "TCP", target = var.default_target } },
    local.has_https ? { 443 = { protocol = local.is_alb ? "HTTPS" : "TLS", target = var.default_target } } : {},
    {
      for name, target in local.routed_targets : target.port => { protocol = target.udp ? "UDP" : "TCP", target = name }
      if !local.is_alb
    },
  )
  main_port = local.has_https ? 443 : 80

  target_ports = distinct(flatten([
    for target in var.targets : [
      { protocol = target.udp ? "udp" : "tcp", port = target.port },
      { protocol = "tcp", port = target.health_port },
    ]
  ]))
  target_rules = {
    for pair in setproduct(keys(var.target_security_group_ids), local.target_ports) :
    "${pair[0]} ${pair[1].protocol} ${pair[1].port}" => merge(pair[1], { group = pair[0] })
  }
}

data "aws_subnet" "this" {
  count = length(var.subnet_ids)

  id = var.subnet_ids[count.index]
}

resource "aws_lb" "this" {
  name                             = var.name
  load_balancer_type               = var.type
  internal                         = var.internal
  subnets                          = var.subnet_ids
  security_groups                  = [aws_security_group.this.id]
  idle_timeout                     = local.is_alb ? var.idle_timeout : null
  preserve_host_header             = local.is_alb ? true : null
  enable_cross_zone_load_balancing = true
  tags                             = var.tags
}

resource "aws_lb_target_group" "this" {
  for_each = var.targets

  name_prefix          = "mesh-"
  vpc_id               = var.vpc_id
  port                 = each.value.port
  protocol             = local.is_alb ? (each.value.https ? "HTTPS" : "HTTP") : (each.value.udp ? "UDP" : "TCP")
  protocol_version     = each.value.grpc ? "HTTP2" : null
  deregistration_delay = var.idle_timeout
  preserve_client_ip   = local.is_alb || each.value.udp ? null : var.preserve_client_ip
  tags                 = merge(var.tags, { Name = "${var.name}-${trimprefix(each.key, "_")}" })

  # The fastest check that AWS allows: a draining node leaves the rotation within 10 s.
  health_check {
    protocol            = each.value.https ? "HTTPS" : "HTTP"
    port                = each.value.health_port
    path                = each.value.health_path
    matcher             = "200"
    interval            = 5
    timeout             = 3
    healthy_threshold   = 2
    unhealthy_threshold = 2
  }

  # A node leaves the rotation by failing its health check. By default, an NLB then resets its open connections.
  dynamic "target_health_state" {
    for_each = local.is_alb || each.value.udp ? [] : [var.unhealthy_draining_interval]

    content {
      enable_unhealthy_connection_termination = false
      unhealthy_draining_interval             = target_health_state.value
    }
  }

  lifecycle {
    create_before_destroy = true
  }
}

resource "aws_lb_listener" "this" {
  for_each = local.listeners

  load_balancer_arn = aws_lb.this.arn
  port              = each.key
  protocol          = each.value.protocol
  certificate_arn   = contains(["HTTPS", "TLS"], each.value.protocol) ? var.https.certificate_arn : null
  ssl_policy        = contains(["HTTPS", "TLS"], each.value.protocol) ? "ELBSecurityPolicy-TLS13-1-2-2021-06" : null
  tags              = merge(var.tags, var.listener_tags)

  dynamic "default_action" {
    for_each = each.value.protocol == "HTTP" && local.has_https ? [] : [each.value.target]

    content {
      type             = "forward"
      target_group_arn = aws_lb_target_group.this[default_action.value].arn
    }
  }

  dynamic "default_action" {
    for_each = each.value.protocol == "HTTP" && local.has_https ? ["443"] : []

    content {
      type = "redirect"

      redirect {
        protocol    = "HTTPS"
        port        = default_action.value
        status_code = "HTTP_301"
      }
    }
  }
}

resource "aws_lb_listener_rule" "this" {
  for_each = { for name, target in local.routed_targets : name => target if local.is_alb }

  listener_arn = aws_lb_listener.this[local.main_port].arn
  priority     = each.value.priority
  tags         = var.tags

  action {
    type             = "forward"
    target_group_arn = aws_lb_target_group.this[each.key].arn
  }

  dynamic "condition" {
    for_each = length(each.value.hosts) > 0 ? [each.value.hosts] : []

    content {
      host_header {
        values = condition.value
      }
    }
  }

  dynamic "condition" {
    for_each = length(each.value.paths) > 0 ? [each.value.paths] : []

    content {
      path_pattern {
        values = condition.value
      }
    }
  }

  dynamic "condition" {
    for_each = length(each.value.sources) > 0 ? [each.value.sources] : []

    content {
      source_ip {
        values = condition.value
      }
    }
  }

  # Not gRPC-Web, which browsers may send in HTTP/1.1.
  dynamic "condition" {
    for_each = each.value.grpc ? [["application/grpc", "application/grpc+*"]] : []

    content {
      http_header {
        http_header_name = "content-type"
        values           = condition.value
      }
    }
  }
}

resource "aws_security_group" "this" {
  name_prefix = "${var.name}-lb-"
  description = "Load balancer ${var.name}"
  vpc_id      = var.vpc_id
  tags        = merge(var.tags, { Name = "${var.name}-lb" })
}

resource "aws_vpc_security_group_ingress_rule" "clients" {
  for_each = {
    for pair in setproduct(keys(local.listeners), var.allowed_cidrs) :
    "${pair[0]} ${pair[1]}" => { port = pair[0], cidr = pair[1] }
  }

  security_group_id = aws_security_group.this.id
  cidr_ipv4         = each.value.cidr
  ip_protocol       = local.listeners[each.value.port].protocol == "UDP" ? "udp" : "tcp"
  from_port         = each.value.port
  to_port           = each.value.port
  tags              = var.tags
}

resource "aws_vpc_security_group_egress_rule" "targets" {
  for_each = local.target_rules

  security_group_id            = aws_security_group.this.id
  referenced_security_group_id = var.target_security_group_ids[each.value.group]
  ip_protocol                  = each.value.protocol
  from_port                    = each.value.port
  to_port                      = each.value.port
  tags                         = var.tags
}

resource "aws_vpc_security_group_ingress_rule" "targets" {
  for_each = local.target_rules

  description                  = "Load balancer ${var.name}"
  security_group_id            = var.target_security_group_ids[each.value.group]
  referenced_security_group_id = aws_security_group.this.id
  ip_protocol                  = each.value.protocol
  from_port                    = each.value.port
  to_port                      = each.value.port
  tags                         = var.tags
}
