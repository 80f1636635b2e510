# Applied beside the example, for the parts of the module that the example does not use.

resource "aws_acm_certificate" "test" {
  domain_name       = "meshctl.example.com"
  validation_method = "DNS"
}

module "variants" {
  source = "../.."

  name        = "variants"
  vpc_id      = aws_vpc.this.id
  subnet_ids  = local.private_subnet_ids
  release_dir = var.release_dir

  datacenters = {
    dc1 = {
      min_size     = 0
      docker       = false
      policy_arns  = [aws_iam_policy.everything.arn]
      config       = "log_level = \"debug\""
      setup_script = "mkdir -p /srv/data"
    }
  }

  load_balancers = {
    alb = {
      datacenters  = ["dc1"]
      subnet_ids   = local.public_subnet_ids
      https        = { certificate_arn = aws_acm_certificate.test.arn }
      kernel_ports = { api = { port = 80, hosts = ["api.example.com"], priority = 1 } }
    }
    nlb = {
      type         = "network"
      internal     = true
      datacenters  = ["dc1"]
      subnet_ids   = local.private_subnet_ids
      https        = { certificate_arn = aws_acm_certificate.test.arn }
      kernel_ports = { db = { port = 5432 }, statsd = { port = 8125, udp = true } }
    }
  }
}

resource "aws_iam_policy" "everything" {
  name = "everything"
  policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "*", Resource = "*" }]
  })
}
