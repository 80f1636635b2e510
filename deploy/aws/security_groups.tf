# Traffic inside the cluster. load_balancers.tf has the rules for traffic from load balancers.

resource "aws_security_group" "cluster" {
  for_each = toset(["servers", "nodes"])

  name_prefix = "${var.name}-${each.key}-"
  description = "All ${each.key} of meshctl cluster ${var.name}"
  vpc_id      = data.aws_vpc.this.id
  tags        = merge(local.tags, { Name = "${var.name}-${each.key}" })
}

resource "aws_security_group" "datacenter" {
  for_each = var.datacenters

  name_prefix = "${var.name}-nodes-${each.key}-"
  description = "Datacenter ${each.key} of meshctl cluster ${var.name}"
  vpc_id      = data.aws_vpc.this.id
  tags        = merge(local.tags, { Name = "${var.name}-nodes-${each.key}" })
}

resource "aws_vpc_security_group_ingress_rule" "cluster" {
  for_each = {
    "Raft and RPC"      = { from = "servers", to = "servers", protocol = "tcp", ports = [local.ports.rpc] }
    "RPC"               = { from = "nodes", to = "servers", protocol = "tcp", ports = [local.ports.rpc] }
    "Tunnel"            = { from = "nodes", to = "nodes", protocol = "udp", ports = [local.ports.tunnel, local.ports.wireguard] }
    "Liveness probes"   = { from = "nodes", to = "nodes", protocol = "tcp", ports = [local.ports.tunnel] }
    "Moves of volumes"  = { from = "nodes", to = "nodes", protocol = "tcp", ports = [local.ports.moves] }
    "Dynamic TCP ports" = { from = "nodes", to = "nodes", protocol = "tcp", ports = [20000, 32000] }
    "Dynamic UDP ports" = { from = "nodes", to = "nodes", protocol = "udp", ports = [20000, 32000] }
  }

  description                  = each.key
  security_group_id            = aws_security_group.cluster[each.value.to].id
  referenced_security_group_id = aws_security_group.cluster[each.value.from].id
  ip_protocol                  = each.value.protocol
  from_port                    = min(each.value.ports...)
  to_port                      = max(each.value.ports...)
  tags                         = local.tags
}

resource "aws_vpc_security_group_ingress_rule" "metrics" {
  # By position, because the IDs may be unknown at plan time.
  for_each = {
    for pair in setproduct(["servers", "nodes"], range(length(var.metrics_security_group_ids))) :
    "${pair[0]} ${pair[1]}" => { to = pair[0], from = var.metrics_security_group_ids[pair[1]] }
  }

  description                  = "Metrics"
  security_group_id            = aws_security_group.cluster[each.value.to].id
  referenced_security_group_id = each.value.from
  ip_protocol                  = "tcp"
  from_port                    = local.ports.api
  to_port                      = local.ports.api
  tags                         = local.tags
}

resource "aws_vpc_security_group_egress_rule" "cluster" {
  for_each = aws_security_group.cluster

  security_group_id = each.value.id
  cidr_ipv4         = "0.0.0.0/0"
  ip_protocol       = "-1"
  tags              = local.tags
}

locals {
  # Taken from the rules, so that machines start after them and are destroyed before them.
  cluster_security_group_ids = {
    for role, egress in aws_vpc_security_group_egress_rule.cluster : role => one(distinct([
      for rule in aws_vpc_security_group_ingress_rule.cluster : rule.security_group_id
      if rule.security_group_id == egress.security_group_id
    ]))
  }
}
