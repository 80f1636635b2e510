# Secrets and buckets. The secrets are created empty and the servers fill them, so no value reaches the state.

locals {
  secrets = {
    cluster-secret   = "Lets a server join the cluster"
    seal-key         = "Decrypts the variables in snapshots"
    join-token       = "Lets a node join the cluster"
    management-token = "Gives full access to the HTTP API"
  }
  secret_arns     = { for name, secret in aws_secretsmanager_secret.this : name => secret.arn }
  snapshot_prefix = "snapshots"
  snapshot_arns   = [aws_s3_bucket.this["snapshots"].arn, "${aws_s3_bucket.this["snapshots"].arn}/*"]
}

resource "aws_secretsmanager_secret" "this" {
  for_each = local.secrets

  name_prefix             = "${var.name}/${each.key}-"
  description             = "${each.value} (meshctl cluster ${var.name})"
  recovery_window_in_days = var.force_destroy ? 0 : 30
  tags                    = local.tags
}

# New buckets are encrypted by default.
resource "aws_s3_bucket" "this" {
  for_each = toset(["artifacts", "snapshots"])

  bucket_prefix = "${var.name}-${each.key}-"
  force_destroy = var.force_destroy
  tags          = local.tags
}

resource "aws_s3_bucket_public_access_block" "this" {
  for_each = aws_s3_bucket.this

  bucket                  = each.value.id
  block_public_acls       = true
  block_public_policy     = true
  ignore_public_acls      = true
  restrict_public_buckets = true
}
