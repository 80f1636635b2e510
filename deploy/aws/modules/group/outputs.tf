output "group_name" {
  description = "The name of the Auto Scaling group."
  value       = aws_autoscaling_group.this.name
}

output "role_name" {
  description = "The name of the machines' IAM role."
  value       = aws_iam_role.this.name
}
