# Turns on the example's web interface and metrics, uses both ways to customize a machine, and saves snapshots often.

module "meshctl" {
  servers = {
    instance_types = ["t3.medium"]
    config         = "region = \"lab\""
    setup_script   = "echo 'the setup script ran'"
  }

  snapshots = { interval = "5s" }

  metrics_security_group_ids = [aws_security_group.prometheus.id]

  web_interface = {
    subnet_ids      = local.public_subnet_ids
    certificate_arn = aws_acm_certificate.test.arn
    allowed_cidrs   = ["198.51.100.0/24"]
  }
}
