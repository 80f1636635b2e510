# A job with an IAM role of its own: `job_roles.report` in main.tf. It runs the node's AWS CLI; an SDK needs the same
# `identity` and `env`.
variable "role_arn" {
  type = string
}

variable "region" {
  type = string
}

job "report" {
  type = "batch"

  group "report" {
    network {
      mode = "bridge"
    }

    task "aws" {
      driver = "exec"

      identity {
        name = "aws"
        aud  = ["sts.amazonaws.com"]
        ttl  = "1h"
        file = true
      }

      env {
        AWS_REGION                  = var.region
        AWS_DEFAULT_REGION          = var.region
        AWS_ROLE_ARN                = var.role_arn
        AWS_ROLE_SESSION_NAME       = "${NOMAD_ALLOC_ID}"
        AWS_WEB_IDENTITY_TOKEN_FILE = "${NOMAD_SECRETS_DIR}/nomad_aws.jwt"
      }

      config {
        command = "aws"
        args    = ["sts", "get-caller-identity", "--query", "Arn", "--output", "text"]
      }
    }
  }
}
