data "aws_region" "current" {}

data "aws_vpc" "this" {
  id = var.vpc_id

  lifecycle {
    # Two ranges overlap if they are equal when cut to the shorter prefix.
    postcondition {
      condition = alltrue([
        for pair in setproduct(self.cidr_block_associations[*].cidr_block, [var.alloc_range, var.vip_range]) :
        length(distinct([
          for range in pair : cidrhost("${cidrhost(range, 0)}/${min([for r in pair : tonumber(split("/", r)[1])]...)}", 0)
        ])) == 2
      ])
      error_message = "The VPC overlaps alloc_range or vip_range. Set them to ranges that your network does not use."
    }
  }
}

locals {
  tags = merge(var.tags, { meshctl-cluster = var.name })

  # Servers and nodes find the servers by this tag.
  server_tag   = "meshctl-servers"
  server_query = "provider=aws region=${data.aws_region.current.region} tag_key=${local.server_tag} tag_value=${var.name}"

  serves_metrics = length(var.metrics_security_group_ids) > 0

  ports = {
    api       = 4646
    rpc       = 4647
    tunnel    = 6081
    wireguard = 6082
    moves     = 6082
    health    = 9998
    ingress   = 9999
    slots     = 9980 # the first
  }
}
