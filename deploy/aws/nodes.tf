# Jobs fetch artifacts with the nodes' role, so it has only what every job may have.
data "aws_iam_policy_document" "nodes" {
  statement {
    sid       = "JoinToken"
    actions   = ["secretsmanager:GetSecretValue"]
    resources = [local.secret_arns["join-token"]]
  }

  statement {
    sid       = "Artifacts"
    actions   = ["s3:GetObject", "s3:GetObjectVersion", "s3:ListBucket"]
    resources = [aws_s3_bucket.this["artifacts"].arn, "${aws_s3_bucket.this["artifacts"].arn}/*"]
  }

  dynamic "statement" {
    for_each = length(var.ecr_repository_arns) == 0 ? {} : {
      EcrLogin = { actions = ["ecr:GetAuthorizationToken"], resources = ["*"] }
      EcrPull = {
        actions   = ["ecr:BatchCheckLayerAvailability", "ecr:BatchGetImage", "ecr:GetDownloadUrlForLayer"]
        resources = var.ecr_repository_arns
      }
    }

    content {
      sid       = statement.key
      actions   = statement.value.actions
      resources = statement.value.resources
    }
  }

  # An explicit denial also holds against a broad policy in `policy_arns`.
  statement {
    sid     = "DenyServerData"
    effect  = "Deny"
    actions = ["s3:*", "secretsmanager:*"]
    resources = concat(
      local.snapshot_arns,
      local.issuer_arns,
      [for name, arn in local.secret_arns : arn if name != "join-token"],
    )
  }
}

locals {
  # An NLB takes minutes to register a target, and goes on using one for up to 40 s after it has found it unhealthy.
  datacenters_with_nlb = flatten([for lb in var.load_balancers : lb.datacenters if lb.type == "network"])
}

module "nodes" {
  source   = "./modules/group"
  for_each = var.datacenters

  name               = "${var.name}-nodes-${each.key}"
  role               = "agent"
  min_size           = each.value.min_size
  max_size           = coalesce(each.value.max_size, each.value.min_size)
  architecture       = each.value.architecture
  instance_types     = each.value.instance_types
  spot               = each.value.spot
  stateless          = each.value.stateless
  image_id           = each.value.image_id
  disk_gib           = each.value.disk_gib
  subnet_ids         = coalesce(each.value.subnet_ids, var.subnet_ids)
  security_group_ids = [local.cluster_security_group_ids["nodes"], aws_security_group.datacenter[each.key].id]
  policy_json        = data.aws_iam_policy_document.nodes.json
  policy_arns        = each.value.policy_arns
  release_dir        = var.release_dir
  release_bucket     = aws_s3_bucket.this["artifacts"].id
  docker             = each.value.docker
  api_certificate    = local.serves_metrics
  extra_config       = each.value.config
  setup_script       = each.value.setup_script
  tags               = local.tags
  launch_timeout     = 900
  warmup             = contains(local.datacenters_with_nlb, each.key) ? 300 : 30

  # The reference to the servers also orders the groups: nodes need servers to join, and to drain at `destroy`.
  instance_tags = { meshctl-datacenter = each.key, meshctl-server-group = module.servers.group_name }

  target_group_arns = flatten([
    for name, lb in var.load_balancers : values(module.load_balancers[name].target_group_arns)
    if contains(lb.datacenters, each.key)
  ])

  aws_config = {
    join_token_secret = local.secret_arns["join-token"]
    drain_deadline    = each.value.drain_deadline
    spot_notices      = each.value.spot
  }

  config = templatefile("${path.module}/templates/agent.hcl.tftpl", {
    datacenter   = each.key
    server_query = local.server_query
    telemetry    = local.serves_metrics

    # An ALB notices a failing health check within 10 s.
    shutdown_delay = contains(local.datacenters_with_nlb, each.key) ? "60s" : "20s"

    # The module's own permissions are not meant for jobs.
    artifact_credentials = length(each.value.policy_arns) > 0 ? ["s3"] : []

    slots = [
      for lb in var.load_balancers : { ports = join(",", local.slot_ports), idle_timeout = lb.idle_timeout }
      if lb.follow_tags != null && contains(lb.datacenters, each.key)
    ]

    # An NLB passes on whatever headers the client sends, so only ALBs are trusted.
    trusted_proxies = distinct(flatten([
      for name, lb in var.load_balancers : module.load_balancers[name].subnet_cidrs
      if lb.type == "application" && contains(lb.datacenters, each.key)
    ]))
  })
}
