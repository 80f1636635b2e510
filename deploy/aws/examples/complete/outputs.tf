output "url" {
  description = "The ALB's address."
  value       = module.meshctl.load_balancers["web"].url
}

output "web_interface_dns_name" {
  description = "The target for the DNS record of the name in the web interface's certificate."
  value       = one(module.meshctl.web_interface[*].dns_name)
}

output "server_group" {
  description = "The servers' Auto Scaling group."
  value       = module.meshctl.servers.group_name
}

output "management_token_secret" {
  description = "The secret that holds a management token."
  value       = module.meshctl.secret_arns["management-token"]
}

output "report_role_arn" {
  description = "The IAM role of the job report."
  value       = module.meshctl.job_roles["report"].arn
}

output "artifact_bucket" {
  description = "The bucket from which jobs can fetch artifacts."
  value       = module.meshctl.artifact_bucket
}

output "snapshot_bucket" {
  description = "The bucket with the snapshots."
  value       = module.meshctl.snapshot_bucket
}

output "repository_url" {
  description = "An ECR repository from which jobs can pull images."
  value       = aws_ecr_repository.app.repository_url
}
