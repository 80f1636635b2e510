# Applied beside the example, for the parts of the module that the example does not use.

resource "aws_acm_certificate" "test" {
  domain_name       = "meshctl.example.com"
  validation_method = "DNS"
}

resource "aws_security_group" "prometheus" {
  name   = "prometheus"
  vpc_id = aws_vpc.this.id
}

resource "aws_vpc_security_group_egress_rule" "prometheus" {
  security_group_id = aws_security_group.prometheus.id
  cidr_ipv4         = "0.0.0.0/0"
  ip_protocol       = "-1"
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
      follow_tags  = false
      slots        = 2
      kernel_ports = { api = { port = 80, hosts = ["api.example.com"], priority = 1 } }
    }
    nlb = {
      type         = "network"
      internal     = true
      datacenters  = ["dc1"]
      subnet_ids   = local.private_subnet_ids
      https        = { certificate_arn = aws_acm_certificate.test.arn }
      kernel_ports = { db = { port = 5432 }, statsd = { port = 8125, udp = true } }

      preserve_client_ip = false
    }
    public = {
      type        = "network"
      datacenters = ["dc1"]
      subnet_ids  = local.public_subnet_ids
    }
  }

  job_roles = {
    admin = { namespace = "ops", job = "tools/admin", policy_arns = [aws_iam_policy.everything.arn] }
    app   = { policy_json = jsonencode({ Statement = [{ Effect = "Allow", Action = "s3:*", Resource = "arn:aws:s3:::${module.variants.artifact_bucket}/*" }] }) }
  }
}

resource "aws_iam_policy" "everything" {
  name = "everything"
  policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "*", Resource = "*" }]
  })
}
