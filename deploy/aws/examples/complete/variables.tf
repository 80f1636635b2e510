variable "name" {
  description = "The cluster's name."
  type        = string
  default     = "meshctl"
}

variable "release_dir" {
  description = "The directory with meshctl's tarballs for amd64 and arm64."
  type        = string
  default     = "../../../../target/dist"
}

variable "web_interface" {
  description = "Serves the web interface by HTTPS to these ranges, with this certificate from ACM."
  type        = object({ certificate_arn = string, allowed_cidrs = list(string) })
  default     = null
}

variable "follow_tags" {
  description = "Whether the ALB's rules follow the jobs' route tags. With false, all requests go to the HTTP ingress."
  type        = bool
  default     = true
}
