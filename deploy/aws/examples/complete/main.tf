# Three servers and two datacenters. An ALB leads to the first; the second runs on arm64 spot instances.

# The region and the credentials come from the environment.
provider "aws" {}

module "meshctl" {
  source = "../.."

  name        = var.name
  vpc_id      = aws_vpc.this.id
  subnet_ids  = local.private_subnet_ids
  release_dir = var.release_dir

  servers = {
    instance_types = ["t3.medium"]
  }

  datacenters = {
    public = {
      min_size       = 2
      max_size       = 6
      instance_types = ["m6i.large"]
    }
    private = {
      min_size       = 2
      max_size       = 6
      architecture   = "arm64"
      instance_types = ["m7g.large", "m6g.large"]
      spot           = true
    }
  }

  load_balancers = {
    web = {
      datacenters = ["public"]
      subnet_ids  = local.public_subnet_ids

      # Requests go straight to a node with an instance, whose kernel hands them over.
      follow_tags = var.follow_tags
    }
  }

  web_interface = var.web_interface == null ? null : {
    subnet_ids      = local.public_subnet_ids
    certificate_arn = var.web_interface.certificate_arn
    allowed_cidrs   = var.web_interface.allowed_cidrs
  }

  # The role of report.nomad.hcl.
  job_roles = {
    report = { policy_json = data.aws_iam_policy_document.report.json }
  }

  ecr_repository_arns = [aws_ecr_repository.app.arn]

  # Remove this for a cluster whose snapshots and seal key must survive a `destroy`.
  force_destroy = true
}

data "aws_iam_policy_document" "report" {
  statement {
    actions   = ["ecr:ListImages"]
    resources = [aws_ecr_repository.app.arn]
  }
}

resource "aws_ecr_repository" "app" {
  name         = "${var.name}/app"
  force_delete = true
}
