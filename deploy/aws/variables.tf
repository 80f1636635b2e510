variable "name" {
  description = "The cluster's name, and the prefix of all resource names. It must be unique in the account and region."
  type        = string

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,14}[a-z0-9]$", var.name))
    error_message = "Use 2 to 16 lower-case letters, digits and hyphens, beginning with a letter."
  }
}

variable "vpc_id" {
  description = "The VPC. Its ranges must not overlap alloc_range and vip_range."
  type        = string
}

variable "subnet_ids" {
  description = "Private subnets in at least three zones, with a route to the AWS APIs."
  type        = list(string)
}

variable "release_dir" {
  description = "A local directory with meshctl-VERSION-linux-ARCH.tar.gz for each architecture in use."
  type        = string
}

variable "servers" {
  description = "The servers' Auto Scaling group."
  type = object({
    count          = optional(number, 3)
    architecture   = optional(string, "amd64")
    instance_types = optional(list(string), ["m7i.large"])
    image_id       = optional(string) # default: the newest Amazon Linux 2023
    disk_gib       = optional(number, 30)
    release_dir    = optional(string)     # to upgrade the servers before the nodes
    config         = optional(string, "") # meshctl configuration that overrides the module's
    setup_script   = optional(string, "") # runs as root with sh before meshctl starts
  })
  default = {}

  validation {
    condition     = contains([3, 5, 7], var.servers.count)
    error_message = "servers.count must be 3, 5 or 7."
  }
}

variable "datacenters" {
  description = "One Auto Scaling group of nodes for each datacenter, by its name."
  type = map(object({
    min_size       = optional(number, 2)
    max_size       = optional(number) # default: min_size
    architecture   = optional(string, "amd64")
    instance_types = optional(list(string), ["m7i.large"])
    spot           = optional(bool, false)
    stateless      = optional(bool, false) # true: Auto Scaling also replaces unhealthy nodes, with their volumes
    image_id       = optional(string)      # default: the newest Amazon Linux 2023
    disk_gib       = optional(number, 50)
    subnet_ids     = optional(list(string))     # default: the cluster's
    drain_deadline = optional(string, "10m")    # how long scale-in and instance refresh wait for allocations to move
    docker         = optional(bool, true)       # false: the built-in runtime runs containers
    policy_arns    = optional(list(string), []) # more IAM policies for the nodes' role; for tasks, see job_roles
    config         = optional(string, "")       # meshctl configuration that overrides the module's
    setup_script   = optional(string, "")       # runs as root with sh before meshctl starts
  }))

  validation {
    condition     = alltrue([for name, _ in var.datacenters : can(regex("^[a-z0-9][a-z0-9_-]{0,29}$", name))])
    error_message = "Name datacenters with at most 30 lower-case letters, digits, hyphens and underscores."
  }

  validation {
    condition     = alltrue([for dc in var.datacenters : dc.min_size <= coalesce(dc.max_size, dc.min_size)])
    error_message = "A datacenter's max_size must be at least its min_size."
  }

  validation {
    condition     = alltrue([for dc in var.datacenters : can(regex("^([0-9]+[hms])+$", dc.drain_deadline))])
    error_message = "Write drain_deadline as a duration, such as \"10m\"."
  }
}

variable "load_balancers" {
  description = "Load balancers, by name. Requests go to the HTTP ingress, unless follow_tags or one of kernel_ports has a rule for them."
  type = map(object({
    type          = optional(string, "application") # or "network"
    datacenters   = list(string)                    # whose nodes are the targets
    subnet_ids    = list(string)
    internal      = optional(bool, false)
    allowed_cidrs = optional(list(string), ["0.0.0.0/0"])
    idle_timeout  = optional(number, 60) # seconds: an ALB's idle timeout, and the deregistration delay

    # NLB: seconds for which open TCP connections continue after a node has failed its health check, as it does to drain.
    unhealthy_draining_interval = optional(number, 300)

    # NLB: whether TCP services see the client's address. If so, a node cannot reach itself through an internal NLB.
    preserve_client_ip = optional(bool, true)

    # Adds port 443, with a certificate from ACM. An ALB then redirects port 80 to it.
    https = optional(object({ certificate_arn = string }))

    # One ALB: whether its rules follow the jobs' `urlprefix-` tags, so that requests reach instances without a proxy.
    # False removes those rules and keeps the target groups. Going from or to null replaces servers and nodes.
    follow_tags = optional(bool)
    slots       = optional(number, 8) # how many services, the busiest, get such rules

    # By service name. The service has the tag `urlprefix-:PORT proto=tcp`, or `proto=udp`.
    kernel_ports = optional(map(object({
      port     = number
      priority = optional(number)           # ALB: lower numbers are tried first
      hosts    = optional(list(string), []) # ALB: such as "api.example.com"
      paths    = optional(list(string), []) # ALB: such as "/api/*"
      udp      = optional(bool, false)      # NLB
    })), {})
  }))
  default = {}

  validation {
    condition     = alltrue([for name, _ in var.load_balancers : can(regex("^[a-z0-9]([a-z0-9-]{0,13}[a-z0-9])?$", name)) && name != "ui"])
    error_message = "Name load balancers with at most 15 lower-case letters, digits and hyphens. \"ui\" is reserved."
  }

  validation {
    condition     = alltrue([for lb in var.load_balancers : contains(["application", "network"], lb.type)])
    error_message = "A load balancer's type must be \"application\" or \"network\"."
  }

  validation {
    condition = alltrue([
      for lb in var.load_balancers : length(lb.datacenters) > 0 && length(setsubtract(lb.datacenters, keys(var.datacenters))) == 0
    ])
    error_message = "A load balancer's datacenters must name one or more keys of var.datacenters."
  }

  validation {
    condition     = contains(["", "application"], join(",", [for lb in var.load_balancers : lb.type if lb.follow_tags != null]))
    error_message = "Only one load balancer can have follow_tags, and it must be an ALB."
  }

  validation {
    condition     = alltrue([for lb in var.load_balancers : contains(range(1, 11), lb.slots)])
    error_message = "slots must be a whole number from 1 to 10."
  }

  validation {
    condition = alltrue(flatten([
      for lb in var.load_balancers : [
        for port in lb.kernel_ports : coalesce(port.priority, 1) < 9999 && !contains(range(9980, 9990), port.port)
      ] if lb.follow_tags != null
    ]))
    error_message = "With follow_tags, kernel ports need priorities below 9,999, and ports 9980 to 9989 are reserved."
  }

  # The ingress keeps a balancer's idle connections for 620 s. The balancer must be the one that closes them.
  validation {
    condition     = alltrue([for lb in var.load_balancers : lb.idle_timeout >= 1 && lb.idle_timeout <= 600])
    error_message = "idle_timeout must be between 1 and 600 seconds."
  }

  validation {
    condition = alltrue([
      for lb in var.load_balancers : lb.unhealthy_draining_interval >= 0 && lb.unhealthy_draining_interval <= 360000
    ])
    error_message = "unhealthy_draining_interval must be between 0 and 360000 seconds."
  }

  validation {
    condition = alltrue(flatten([
      for lb in var.load_balancers : [
        for port in lb.kernel_ports : port.priority != null && length(concat(port.hosts, port.paths)) > 0 && !port.udp
      ] if lb.type == "application"
    ]))
    error_message = "Behind an ALB, a kernel port needs a priority and hosts or paths, and cannot use UDP."
  }

  validation {
    condition = alltrue(flatten([
      for lb in var.load_balancers : [
        for values in [for port in lb.kernel_ports : concat(port.hosts, port.paths)] :
        length(values) <= 5 && length(regexall("[*?]", join("", values))) <= 5 && alltrue([for value in values : length(value) <= 128])
      ]
    ]))
    error_message = "An ALB's rule takes five hosts and paths in all, with five wildcards in all, and 128 characters in each."
  }

  validation {
    condition = alltrue([
      for priorities in [for lb in var.load_balancers : [for port in lb.kernel_ports : port.priority if port.priority != null]] :
      length(distinct(priorities)) == length(priorities) && alltrue([for n in priorities : n >= 1 && n < 50000 && n == floor(n)])
    ])
    error_message = "The priorities of an ALB's kernel ports must be different whole numbers from 1 to 49,999."
  }

  validation {
    condition = alltrue(flatten([
      for lb in var.load_balancers : [
        for port in lb.kernel_ports : port.priority == null && length(concat(port.hosts, port.paths)) == 0
      ] if lb.type == "network"
    ]))
    error_message = "An NLB routes by port alone: remove priority, hosts and paths."
  }

  validation {
    condition = alltrue([
      for lb in var.load_balancers : length(distinct([for port in lb.kernel_ports : port.port])) == length(lb.kernel_ports)
    ])
    error_message = "The kernel ports of a load balancer must have different port numbers."
  }

  validation {
    condition = alltrue(flatten([
      for lb in var.load_balancers : [
        for service, port in lb.kernel_ports :
        can(regex("^[A-Za-z0-9][A-Za-z0-9-]*$", service)) && !contains([22, 4646, 4647, 4648, 6081, 9998, 9999], port.port)
      ]
    ]))
    error_message = "Keys of kernel_ports are service names. Ports 22, 4646 to 4648, 6081, 9998 and 9999 are reserved."
  }
}

variable "web_interface" {
  description = "An ALB that serves the web interface and the HTTP API by HTTPS. Without it, use Session Manager."
  type = object({
    subnet_ids      = list(string)
    certificate_arn = string
    allowed_cidrs   = list(string)
    internal        = optional(bool, false)
  })
  default = null
}

variable "job_roles" {
  description = "IAM roles that only the tasks of one job can assume, by name. The first adds a bucket with two public documents."
  type = map(object({
    job         = optional(string) # default: the role's name
    namespace   = optional(string, "default")
    policy_arns = optional(list(string), [])
    policy_json = optional(string)
  }))
  default = {}

  validation {
    condition     = alltrue([for name, _ in var.job_roles : can(regex("^[A-Za-z0-9_.-]{1,30}$", name))])
    error_message = "Name job roles with at most 30 letters, digits, hyphens, underscores and dots. Set `job` for other job IDs."
  }

  # In a trust policy, these characters would also match other jobs.
  validation {
    condition = alltrue([
      for name, role in var.job_roles : can(regex("^[A-Za-z0-9-]+:[^:*?$ ]+$", "${role.namespace}:${coalesce(role.job, name)}"))
    ])
    error_message = "A job role needs the name of one namespace, and the ID of one job without spaces, `:`, `*`, `?` and `$`."
  }
}

variable "metrics_security_group_ids" {
  description = "Security groups that may scrape metrics. With any, all machines serve the HTTP API by HTTPS on port 4646."
  type        = list(string)
  default     = []
}

variable "ecr_repository_arns" {
  description = "ECR repositories from which nodes may pull images. Wildcards are allowed."
  type        = list(string)
  default     = []
}

variable "snapshots" {
  description = "How often the leader saves a snapshot to S3, and how many it keeps."
  type = object({
    interval = optional(string, "1h")
    retain   = optional(number, 48)
  })
  default = {}

  validation {
    condition     = can(regex("^([0-9]+[dhms])+$", var.snapshots.interval)) && var.snapshots.retain >= 1
    error_message = "Write interval as a duration, such as \"1h\", and retain at least one snapshot."
  }
}

variable "alloc_range" {
  description = "The addresses of allocations. It cannot be changed once the cluster exists."
  type        = string
  default     = "10.64.0.0/11"
}

variable "vip_range" {
  description = "The virtual addresses of services. It cannot be changed once the cluster exists."
  type        = string
  default     = "10.43.0.0/16"
}

variable "mesh_mtls" {
  description = "Whether TCP between nodes uses mutual TLS: off, permissive or strict. `meshctl mesh mode` overrides it."
  type        = string
  default     = "strict"

  validation {
    condition     = contains(["off", "permissive", "strict"], var.mesh_mtls)
    error_message = "Write mesh_mtls as \"off\", \"permissive\" or \"strict\"."
  }
}

variable "force_destroy" {
  description = "Lets `destroy` delete snapshots and artifacts, and delete the secrets without a recovery window."
  type        = bool
  default     = false
}

variable "tags" {
  description = "Tags for all resources, including instances and their volumes."
  type        = map(string)
  default     = {}
}
