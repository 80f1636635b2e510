variable "name" {
  description = "The name of the group, and the prefix of its other resources."
  type        = string
}

variable "role" {
  description = "server or agent."
  type        = string
}

variable "min_size" {
  description = "The smallest number of machines."
  type        = number
}

variable "max_size" {
  description = "The largest number of machines."
  type        = number
}

variable "architecture" {
  description = "amd64 or arm64."
  type        = string

  validation {
    condition     = contains(["amd64", "arm64"], var.architecture)
    error_message = "architecture must be \"amd64\" or \"arm64\"."
  }
}

variable "instance_types" {
  description = "Instance types, the preferred one first."
  type        = list(string)

  validation {
    condition     = length(var.instance_types) > 0
    error_message = "instance_types must name at least one type."
  }
}

variable "stateless" {
  description = "Whether Auto Scaling may replace unhealthy nodes and even out zones, whatever volumes they have."
  type        = bool
  default     = false
}

variable "spot" {
  description = "Whether the machines are spot instances."
  type        = bool
  default     = false
}

variable "image_id" {
  description = "An image with systemd, curl and the AWS CLI, or null for the newest Amazon Linux 2023."
  type        = string
}

variable "disk_gib" {
  description = "The size of the root volume."
  type        = number
}

variable "subnet_ids" {
  description = "The machines' subnets."
  type        = list(string)
}

variable "security_group_ids" {
  description = "The machines' security groups."
  type        = list(string)
}

variable "warmup" {
  description = "Seconds for load balancers to find a new machine healthy before an old one leaves."
  type        = number
  default     = 30
}

variable "target_group_arns" {
  description = "Target groups in which the machines are registered."
  type        = list(string)
}

variable "policy_json" {
  description = "What the role may do, beyond what every machine needs."
  type        = string
}

variable "policy_arns" {
  description = "Managed policies for the role."
  type        = list(string)
  default     = []
}

variable "release_dir" {
  description = "The local directory with the tarball."
  type        = string
}

variable "release_bucket" {
  description = "The bucket through which the machines get the tarball."
  type        = string
}

variable "launch_timeout" {
  description = "Seconds after which a machine that has not joined the cluster is replaced."
  type        = number
}

variable "config" {
  description = "meshctl's configuration, without the aws block and the machine's name and address."
  type        = string
}

variable "aws_config" {
  description = "Keys for the aws block, besides the region, the group and its hooks."
  type        = any
}

variable "extra_config" {
  description = "Configuration that overrides config."
  type        = string
}

variable "setup_script" {
  description = "A script that runs before meshctl starts."
  type        = string
}

variable "docker" {
  description = "Whether to install Docker and the ECR credential helper."
  type        = bool
  default     = false
}

variable "api_certificate" {
  description = "Whether to serve the HTTP API to other machines, with a self-signed certificate."
  type        = bool
  default     = false
}

variable "tags" {
  description = "Tags for all resources."
  type        = map(string)
}

variable "instance_tags" {
  description = "More tags for the instances."
  type        = map(string)
}
