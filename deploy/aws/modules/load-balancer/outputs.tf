output "summary" {
  description = "What DNS records, further listener rules and further security group rules need."
  value = {
    arn               = aws_lb.this.arn
    dns_name          = aws_lb.this.dns_name
    zone_id           = aws_lb.this.zone_id
    url               = "${local.has_https ? "https" : "http"}://${aws_lb.this.dns_name}"
    listener_arn      = aws_lb_listener.this[local.main_port].arn
    security_group_id = aws_security_group.this.id
  }
}

output "target_group_arns" {
  description = "By the keys of targets."
  value       = { for name, group in aws_lb_target_group.this : name => group.arn }
}

output "subnet_cidrs" {
  description = "The ranges from which the load balancer connects."
  value       = data.aws_subnet.this[*].cidr_block
}
