# IAM roles for jobs. A task exchanges its workload identity for credentials at STS, which verifies it with the public
# keys in the issuer bucket. Without `job_roles`, none of this exists.

locals {
  issuer_count  = length(var.job_roles) > 0 ? 1 : 0
  issuer_host   = one(aws_s3_bucket.issuer[*].bucket_regional_domain_name)
  issuer_arns   = flatten([for bucket in aws_s3_bucket.issuer : [bucket.arn, "${bucket.arn}/*"]])
  discovery_key = ".well-known/openid-configuration"
  jwks_key      = ".well-known/jwks.json"
  sts_audience  = "sts.amazonaws.com"
}

resource "aws_s3_bucket" "issuer" {
  count = local.issuer_count

  bucket_prefix = "${var.name}-issuer-"
  tags          = local.tags

  # The leader writes the keys, and can write them again.
  force_destroy = true
}

resource "aws_s3_bucket_public_access_block" "issuer" {
  count = local.issuer_count

  bucket                  = aws_s3_bucket.issuer[0].id
  block_public_acls       = true
  ignore_public_acls      = true
  block_public_policy     = false
  restrict_public_buckets = false
}

# STS reads both documents without credentials.
resource "aws_s3_bucket_policy" "issuer" {
  count = local.issuer_count

  bucket = aws_s3_bucket_public_access_block.issuer[0].bucket
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Principal = "*"
      Action    = "s3:GetObject"
      Resource  = [for key in [local.discovery_key, local.jwks_key] : "${aws_s3_bucket.issuer[0].arn}/${key}"]
    }]
  })
}

# Written here and not by the leader, so that it exists when IAM creates the provider.
resource "aws_s3_object" "discovery" {
  count = local.issuer_count

  bucket       = aws_s3_bucket.issuer[0].id
  key          = local.discovery_key
  content_type = "application/json"
  content = jsonencode({
    issuer                                = "https://${local.issuer_host}"
    jwks_uri                              = "https://${local.issuer_host}/${local.jwks_key}"
    claims_supported                      = ["aud", "exp", "iat", "iss", "sub"]
    id_token_signing_alg_values_supported = ["RS256"]
    response_types_supported              = ["id_token"]
    subject_types_supported               = ["public"]
  })
}

# IAM needs no thumbprint for keys that S3 serves.
resource "aws_iam_openid_connect_provider" "this" {
  count = local.issuer_count

  url            = "https://${local.issuer_host}"
  client_id_list = [local.sts_audience]
  tags           = local.tags

  depends_on = [aws_s3_bucket_policy.issuer, aws_s3_object.discovery]
}

data "aws_iam_policy_document" "job_trust" {
  for_each = var.job_roles

  statement {
    actions = ["sts:AssumeRoleWithWebIdentity"]

    principals {
      type        = "Federated"
      identifiers = [aws_iam_openid_connect_provider.this[0].arn]
    }

    condition {
      test     = "StringEquals"
      variable = "${local.issuer_host}:aud"
      values   = [local.sts_audience]
    }

    # The subject is region:namespace:job:group:task:identity. Only this cluster has the keys, so any region will do.
    condition {
      test     = "StringLike"
      variable = "${local.issuer_host}:sub"
      values   = ["*:${each.value.namespace}:${coalesce(each.value.job, each.key)}:*:*:*"]
    }

    # Names may contain colons, and `*` matches them: a job named "x:default:web" would pass for "web". With no more than
    # five colons in the subject, each `*` above matches exactly one field.
    condition {
      test     = "StringNotLike"
      variable = "${local.issuer_host}:sub"
      values   = ["*:*:*:*:*:*:*"]
    }
  }
}

data "aws_iam_policy_document" "job" {
  for_each = var.job_roles

  source_policy_documents = compact([each.value.policy_json])

  # Holds against a broad policy. Whoever can write to the issuer bucket can assume the role of every job.
  statement {
    sid       = "DenyClusterData"
    effect    = "Deny"
    actions   = ["s3:*", "secretsmanager:*"]
    resources = concat(local.snapshot_arns, local.issuer_arns, values(local.secret_arns))
  }
}

resource "aws_iam_role" "job" {
  for_each = var.job_roles

  # A fixed name, because job files contain it. IAM is global, and the cluster's name is unique only in its region.
  name               = "${var.name}-${data.aws_region.current.region}-${each.key}"
  assume_role_policy = data.aws_iam_policy_document.job_trust[each.key].json
  tags               = local.tags
}

resource "aws_iam_role_policy" "job" {
  for_each = var.job_roles

  name   = "meshctl"
  role   = aws_iam_role.job[each.key].name
  policy = data.aws_iam_policy_document.job[each.key].json
}

resource "aws_iam_role_policy_attachment" "job" {
  # By position, because the ARNs may be unknown at plan time.
  for_each = merge([
    for name, role in var.job_roles : { for index, arn in role.policy_arns : "${name} ${index}" => { role = name, arn = arn } }
  ]...)

  role       = aws_iam_role.job[each.value.role].name
  policy_arn = each.value.arn
}
