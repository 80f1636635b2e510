# An Auto Scaling group of servers or nodes. meshctl completes both lifecycle hooks: the first when the machine has joined
# the cluster, the second when it has drained or left the Raft group.

data "aws_region" "current" {}

data "aws_ssm_parameter" "amazon_linux" {
  count = var.image_id == null ? 1 : 0

  name = "/aws/service/ami-amazon-linux-latest/al2023-ami-kernel-default-${local.ec2_architecture}"
}

data "aws_ami" "this" {
  include_deprecated = true

  filter {
    name   = "image-id"
    values = [coalesce(var.image_id, one(data.aws_ssm_parameter.amazon_linux[*].insecure_value))]
  }
}

data "aws_ec2_instance_type" "this" {
  for_each = toset(var.instance_types)

  instance_type = each.key

  lifecycle {
    postcondition {
      condition     = contains(self.supported_architectures, local.ec2_architecture)
      error_message = "${var.name}: ${each.key} is not an ${var.architecture} instance type. Change instance_types or architecture."
    }
  }
}

locals {
  ec2_architecture = var.architecture == "amd64" ? "x86_64" : "arm64"
  launch_hook      = "meshctl-launch"
  termination_hook = "meshctl-terminate"

  tarball_pattern = "meshctl-*-linux-${var.architecture}.tar.gz"
  tarballs        = [for name in fileset(var.release_dir, local.tarball_pattern) : "${var.release_dir}/${name}"]
  tarball_sha256  = join("", [for file in local.tarballs : filesha256(file)])

  user_data = templatefile("${path.module}/user-data.sh.tftpl", {
    role            = var.role
    unit            = var.role == "server" ? "meshctl-server" : "meshctl"
    region          = data.aws_region.current.region
    tarball_url     = "s3://${aws_s3_object.release.bucket}/${aws_s3_object.release.key}"
    tarball_sha256  = local.tarball_sha256
    docker          = var.docker
    api_certificate = var.api_certificate
    config          = var.config
    extra_config    = var.extra_config
    setup_script    = var.setup_script

    aws_config = merge(var.aws_config, {
      region            = data.aws_region.current.region
      autoscaling_group = var.name
      launch_hook       = local.launch_hook
      termination_hook  = local.termination_hook
    })
  })
}

resource "aws_s3_object" "release" {
  bucket = var.release_bucket
  key    = "meshctl/${var.name}/${local.tarball_sha256}.tar.gz"
  source = one(local.tarballs)

  lifecycle {
    create_before_destroy = true

    precondition {
      condition     = length(local.tarballs) == 1
      error_message = "${var.release_dir} must have exactly one ${local.tarball_pattern}. Run `cargo xtask dist`, or set release_dir."
    }
  }
}

resource "aws_launch_template" "this" {
  name_prefix            = "${var.name}-"
  image_id               = data.aws_ami.this.id
  instance_type          = var.instance_types[0]
  vpc_security_group_ids = var.security_group_ids
  user_data              = base64encode(local.user_data)
  update_default_version = true
  tags                   = var.tags

  iam_instance_profile {
    arn = aws_iam_instance_profile.this.arn
  }

  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }

  block_device_mappings {
    device_name = data.aws_ami.this.root_device_name

    ebs {
      volume_type           = "gp3"
      volume_size           = var.disk_gib
      encrypted             = true
      delete_on_termination = true
    }
  }

  tag_specifications {
    resource_type = "volume"
    tags          = merge(var.tags, { Name = var.name })
  }

  lifecycle {
    precondition {
      condition     = length(local.user_data) <= 16384
      error_message = "${var.name}: user data is limited to 16 KiB. Shorten config and setup_script, or let the script fetch files."
    }
  }
}

resource "aws_autoscaling_group" "this" {
  name                = var.name
  min_size            = var.min_size
  max_size            = var.max_size
  vpc_zone_identifier = var.subnet_ids
  target_group_arns   = var.target_group_arns
  capacity_rebalance  = var.spot

  # A node protects itself from scale-in while it has the only copy of a volume. These two processes would ignore that, or
  # wait only some hours for it. Spot instances get no volumes unless somebody asks for that.
  suspended_processes = var.role == "agent" && !var.spot && !var.stateless ? ["AZRebalance", "ReplaceUnhealthy"] : []

  # Not "ELB": a node fails those checks while it is drained or a service is down, and a new machine would not help.
  health_check_type = "EC2"

  default_instance_warmup = var.warmup

  # A wait that fails or is interrupted taints the group, and the next `apply` then tries to replace it. The servers may
  # have formed a cluster meanwhile, so only nodes are waited for. They cannot join before the servers are up.
  wait_for_capacity_timeout = var.role == "server" ? "0" : "15m"

  # Auto Scaling tries again after a failed launch, for example in another zone.
  ignore_failed_scaling_activities = true

  mixed_instances_policy {
    instances_distribution {
      on_demand_percentage_above_base_capacity = var.spot ? 0 : 100
      spot_allocation_strategy                 = "price-capacity-optimized"
    }

    launch_template {
      launch_template_specification {
        launch_template_id = aws_launch_template.this.id
        version            = aws_launch_template.this.latest_version
      }

      dynamic "override" {
        for_each = var.instance_types

        content {
          instance_type = data.aws_ec2_instance_type.this[override.value].instance_type
        }
      }
    }
  }

  initial_lifecycle_hook {
    name                 = local.launch_hook
    lifecycle_transition = "autoscaling:EC2_INSTANCE_LAUNCHING"
    heartbeat_timeout    = var.launch_timeout
    default_result       = "ABANDON"
  }

  initial_lifecycle_hook {
    name                 = local.termination_hook
    lifecycle_transition = "autoscaling:EC2_INSTANCE_TERMINATING"
    heartbeat_timeout    = 300
    default_result       = "CONTINUE"
  }

  # New machines join before old ones leave, so servers keep their quorum and allocations have somewhere to go.
  instance_maintenance_policy {
    min_healthy_percentage = 100
    max_healthy_percentage = 134
  }

  instance_refresh {
    strategy = "Rolling"

    preferences {
      min_healthy_percentage       = 100
      max_healthy_percentage       = 134
      scale_in_protected_instances = "Ignore"
    }
  }

  dynamic "tag" {
    for_each = merge(var.tags, var.instance_tags, { Name = var.name })

    content {
      key                 = tag.key
      value               = tag.value
      propagate_at_launch = true
    }
  }

  timeouts {
    delete = "30m"
  }

  # A replacement would terminate all machines first. This way it fails instead, because the group's name is taken.
  lifecycle {
    create_before_destroy = true
  }

  depends_on = [aws_iam_role_policy.this]
}
