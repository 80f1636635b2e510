variable "name" {
  description = "The load balancer's name."
  type        = string
}

variable "type" {
  description = "application or network."
  type        = string
}

variable "vpc_id" {
  description = "The VPC."
  type        = string
}

variable "subnet_ids" {
  description = "The load balancer's subnets."
  type        = list(string)
}

variable "internal" {
  description = "Whether it has only private addresses."
  type        = bool
}

variable "allowed_cidrs" {
  description = "Who may connect."
  type        = list(string)
}

variable "https" {
  description = "The certificate for port 443, or null. An object, so that the plan knows whether there is one."
  type        = object({ certificate_arn = string })
}

variable "idle_timeout" {
  description = "An ALB's idle timeout, and the deregistration delay, in seconds."
  type        = number
}

variable "preserve_client_ip" {
  description = "Whether an NLB's TCP targets see the client's address."
  type        = bool
  default     = true
}

variable "unhealthy_draining_interval" {
  description = "Seconds for which an NLB keeps the TCP connections of an unhealthy target."
  type        = number
  default     = 0
}

variable "targets" {
  description = "Target groups. An ALB selects them by hosts and paths, an NLB by port."
  type = map(object({
    port        = number
    health_port = number
    health_path = string
    https       = optional(bool, false)
    udp         = optional(bool, false)
    grpc        = optional(bool, false)
    priority    = optional(number)
    hosts       = optional(list(string), [])
    paths       = optional(list(string), [])
    sources     = optional(list(string), [])
  }))
}

variable "default_target" {
  description = "The key in targets that gets everything else on ports 80 and 443."
  type        = string
}

variable "target_security_group_ids" {
  description = "Security groups of the targets, which are opened to the load balancer."
  type        = map(string)
}

variable "listener_tags" {
  description = "Further tags for the listeners."
  type        = map(string)
  default     = {}
}

variable "tags" {
  description = "Tags for all resources."
  type        = map(string)
}
