data "aws_subnet" "servers" {
  count = length(var.subnet_ids)

  id = var.subnet_ids[count.index]
}

data "aws_iam_policy_document" "servers" {
  statement {
    sid       = "Secrets"
    actions   = ["secretsmanager:GetSecretValue", "secretsmanager:PutSecretValue"]
    resources = values(local.secret_arns)
  }

  statement {
    sid       = "Snapshots"
    actions   = ["s3:GetObject", "s3:PutObject", "s3:DeleteObject"]
    resources = ["${aws_s3_bucket.this["snapshots"].arn}/${local.snapshot_prefix}/*"]
  }

  statement {
    sid       = "ListSnapshots"
    actions   = ["s3:ListBucket"]
    resources = [aws_s3_bucket.this["snapshots"].arn]
  }

  dynamic "statement" {
    for_each = aws_s3_bucket.issuer

    content {
      sid       = "PublicKeys"
      actions   = ["s3:PutObject"]
      resources = ["${statement.value.arn}/${local.jwks_key}"]
    }
  }

  lifecycle {
    precondition {
      condition     = length(distinct(data.aws_subnet.servers[*].availability_zone)) >= 3
      error_message = "subnet_ids must cover three availability zones, so that the servers survive the loss of one."
    }
  }
}

locals {
  following_listeners = [for name, lb in module.load_balancers : lb.summary.listener_arn if name == local.following_lb]
  following_rules     = [for arn in local.following_listeners : "${replace(arn, ":listener/", ":listener-rule/")}/*"]

  # The servers may create only rules with their tag, and delete only those.
  rule_permissions = local.following_lb == null ? {} : {
    CreateRule = { resources = local.following_listeners, condition = "aws:RequestTag/meshctl:managed", value = "true" }
    AddTags    = { resources = local.following_rules, condition = "elasticloadbalancing:CreateAction", value = "CreateRule" }
    DeleteRule = { resources = local.following_rules, condition = "aws:ResourceTag/meshctl:managed", value = "true" }
  }
}

data "aws_iam_policy_document" "servers_with_rules" {
  source_policy_documents = [data.aws_iam_policy_document.servers.json]

  dynamic "statement" {
    for_each = local.following_listeners

    # These actions cannot be limited to a resource.
    content {
      sid       = "ReadRules"
      actions   = ["elasticloadbalancing:DescribeRules", "elasticloadbalancing:DescribeTags"]
      resources = ["*"]
    }
  }

  dynamic "statement" {
    for_each = local.rule_permissions

    content {
      sid       = statement.key
      actions   = ["elasticloadbalancing:${statement.key}"]
      resources = statement.value.resources

      condition {
        test     = "StringEquals"
        variable = statement.value.condition
        values   = [statement.value.value]
      }
    }
  }
}

module "servers" {
  source = "./modules/group"

  name               = "${var.name}-servers"
  role               = "server"
  min_size           = var.servers.count
  max_size           = var.servers.count
  architecture       = var.servers.architecture
  instance_types     = var.servers.instance_types
  image_id           = var.servers.image_id
  disk_gib           = var.servers.disk_gib
  subnet_ids         = var.subnet_ids
  security_group_ids = [local.cluster_security_group_ids["servers"]]
  target_group_arns  = [for lb in module.web_interface : lb.target_group_arns[local.default_target]]
  policy_json        = data.aws_iam_policy_document.servers_with_rules.json
  release_dir        = coalesce(var.servers.release_dir, var.release_dir)
  release_bucket     = aws_s3_bucket.this["artifacts"].id
  api_certificate    = var.web_interface != null || local.serves_metrics
  extra_config       = var.servers.config
  setup_script       = var.servers.setup_script
  tags               = local.tags
  instance_tags      = { (local.server_tag) = var.name }

  # After the loss of all servers, the new ones wait for an operator to restore a snapshot.
  launch_timeout = 3600

  aws_config = merge(
    {
      cluster_secret          = local.secret_arns["cluster-secret"]
      seal_key_secret         = local.secret_arns["seal-key"]
      join_token_secret       = local.secret_arns["join-token"]
      management_token_secret = local.secret_arns["management-token"]
    },
    { for bucket in aws_s3_bucket.issuer : "jwks_bucket" => bucket.id },
    { for arn in local.following_listeners : "listener" => arn },
  )

  config = templatefile("${path.module}/templates/server.hcl.tftpl", {
    count        = var.servers.count
    server_query = local.server_query
    alloc_range  = var.alloc_range
    vip_range    = var.vip_range
    mesh_mtls    = var.mesh_mtls
    issuer_host  = local.issuer_host
    snapshots    = var.snapshots
    snapshot_url = "s3://${aws_s3_bucket.this["snapshots"].id}/${local.snapshot_prefix}"
  })
}
