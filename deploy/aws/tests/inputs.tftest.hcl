# Inputs that would give a broken cluster are refused at plan time.

mock_provider "aws" {
  mock_data "aws_vpc" {
    defaults = {
      cidr_block_associations = [{ association_id = "a", cidr_block = "10.0.0.0/16", state = "associated" }]
    }
  }

  mock_data "aws_subnet" {
    defaults = { availability_zone = "eu-west-1a" }
  }
}

override_module {
  target  = module.servers
  outputs = { group_name = "test-servers", role_name = "test-servers" }
}

override_module {
  target  = module.nodes
  outputs = { group_name = "test-nodes", role_name = "test-nodes" }
}

variables {
  name        = "test"
  vpc_id      = "vpc-1"
  subnet_ids  = ["subnet-1", "subnet-2", "subnet-3"]
  release_dir = "."
  datacenters = {}
}

run "invalid_values" {
  command = plan

  variables {
    name      = "Not_A_Name"
    servers   = { count = 2 }
    snapshots = { retain = 0 }
    mesh_mtls = "on"

    load_balancers = {
      web = { datacenters = ["absent"], subnet_ids = ["subnet-1"] }
    }
  }

  expect_failures = [var.name, var.servers, var.snapshots, var.mesh_mtls, var.load_balancers]
}

run "a_kernel_port_after_the_rules_that_follow_the_tags" {
  command = plan

  variables {
    datacenters = { dc1 = {} }

    load_balancers = {
      web = {
        datacenters  = ["dc1"]
        subnet_ids   = ["subnet-1"]
        follow_tags  = true
        kernel_ports = { api = { port = 80, priority = 20000, paths = ["/api/*"] } }
      }
    }
  }

  expect_failures = [var.load_balancers, data.aws_iam_policy_document.servers]
}

run "a_rule_with_six_values" {
  command = plan

  variables {
    datacenters = { dc1 = {} }

    load_balancers = {
      web = {
        datacenters = ["dc1"]
        subnet_ids  = ["subnet-1"]

        kernel_ports = {
          api = { port = 80, priority = 1, hosts = ["a.test", "b.test", "c.test"], paths = ["/a", "/b", "/c"] }
        }
      }
    }
  }

  expect_failures = [var.load_balancers, data.aws_iam_policy_document.servers]
}

run "a_rule_with_six_wildcards" {
  command = plan

  variables {
    datacenters = { dc1 = {} }

    load_balancers = {
      web = {
        datacenters = ["dc1"]
        subnet_ids  = ["subnet-1"]

        kernel_ports = {
          api = { port = 80, priority = 1, paths = ["/*/*/*", "/a/?/?/?"] }
        }
      }
    }
  }

  expect_failures = [var.load_balancers, data.aws_iam_policy_document.servers]
}

run "two_rules_with_one_priority" {
  command = plan

  variables {
    datacenters = { dc1 = {} }

    load_balancers = {
      web = {
        datacenters = ["dc1"]
        subnet_ids  = ["subnet-1"]

        kernel_ports = {
          api = { port = 80, priority = 1, paths = ["/a"] }
          web = { port = 81, priority = 1, paths = ["/b"] }
        }
      }
    }
  }

  expect_failures = [var.load_balancers, data.aws_iam_policy_document.servers]
}

run "a_priority_out_of_range" {
  command = plan

  variables {
    datacenters = { dc1 = {} }

    load_balancers = {
      web = {
        datacenters = ["dc1"]
        subnet_ids  = ["subnet-1"]

        kernel_ports = {
          api = { port = 80, priority = 0, paths = ["/a"] }
        }
      }
    }
  }

  expect_failures = [var.load_balancers, data.aws_iam_policy_document.servers]
}

run "a_job_role_for_many_jobs" {
  command = plan

  variables {
    job_roles = { all = { job = "web-*" } }
  }

  expect_failures = [var.job_roles]
}

run "overlapping_range_and_a_single_zone" {
  command = plan

  variables {
    vip_range = "10.0.128.0/20"
  }

  expect_failures = [data.aws_vpc.this, data.aws_iam_policy_document.servers]
}
