output "load_balancers" {
  description = "For each load balancer: arn, dns_name, zone_id, url, listener_arn and security_group_id."
  value       = { for name, lb in module.load_balancers : name => lb.summary }
}

output "web_interface" {
  description = "The same for the web interface's load balancer, or null."
  value       = one(module.web_interface[*].summary)
}

output "servers" {
  description = "The servers' Auto Scaling group, IAM role and security group."
  value = {
    group_name        = module.servers.group_name
    role_name         = module.servers.role_name
    security_group_id = aws_security_group.cluster["servers"].id
  }
}

output "datacenters" {
  description = "Each datacenter's Auto Scaling group, IAM role and security group."
  value = {
    for name, group in module.nodes : name => {
      group_name        = group.group_name
      role_name         = group.role_name
      security_group_id = aws_security_group.datacenter[name].id
    }
  }
}

output "nodes_security_group_id" {
  description = "The security group that all nodes have in common."
  value       = aws_security_group.cluster["nodes"].id
}

output "job_roles" {
  description = "The arn and name of each job's IAM role."
  value       = { for name, role in aws_iam_role.job : name => { arn = role.arn, name = role.name } }
}

output "artifact_bucket" {
  description = "The bucket from which jobs can fetch artifacts."
  value       = aws_s3_bucket.this["artifacts"].id
}

output "snapshot_bucket" {
  description = "The bucket with the snapshots."
  value       = aws_s3_bucket.this["snapshots"].id
}

output "secret_arns" {
  description = "The ARNs of cluster-secret, seal-key, join-token and management-token in Secrets Manager."
  value       = local.secret_arns
}
