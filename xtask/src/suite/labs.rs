//! Says which labs concern which code. They start the `meshctl` binary, so cargo's dependencies cannot tell.

use std::collections::BTreeSet;
use std::path::Path;

/// The package of the labs.
pub const PACKAGE: &str = "netns";
const DIRECTORY: &str = "tests/netns/tests/labs";

/// Runs for every change of the binary.
const ESSENTIALS: &str = "essentials";

/// Each module of the labs, and the crates whose work it checks. A crate that no row names, such as `model`, `catalog` or
/// `agent-core`, concerns every lab.
const SUBJECTS: &[(&str, &str)] = &[
    ("addresses", "agent-addresses failover agent-net netlink dataplane bpf-loader cli-services ui"),
    ("alb", "agent-net dataplane bpf-loader ingress http-codec scheduler"),
    ("autoscaling", "autoscaler traffic agent-traffic agent-daemons ingress connect resolver dns bpf-loader ui"),
    ("aws_groups", "cloud http-client consensus pki config"),
    ("causes", "job-health traffic agent-traffic agent-net cli-services cli-workloads"),
    ("changes", "scheduler agent-allocs agent-net api-mesh cli-workloads cli-cluster liveness"),
    ("chaos", "consensus scheduler broker liveness agent-allocs drivers template cron-schedule pki agent-volumes"),
    ("compose", "compose jobspec images drivers dns resolver cli-workloads api-mesh agent-http bpf-loader"),
    ("connect", "connect mesh-config agent-daemons api-consul cli-consul"),
    ("connected_udp", "agent-net dataplane bpf-loader"),
    ("containers", "images drivers cgroups agent-allocs http-client"),
    (
        "dataplane",
        "agent-net dataplane bpf-loader abi packet netlink route-tags ingress resolver dns agent-http \
        agent-registry agent-allocs drivers docker-client cli-services",
    ),
    (
        "dev",
        "api-nomad api-consul consul-api bexpr agent-http agent-registry jobspec drivers artifact artifact-source ui",
    ),
    ("diagnoses", "job-health cli-workloads cli-services cli-cluster ui"),
    (ESSENTIALS, ""),
    ("failover", "avoidance agent-avoidance agent-net agent-daemons dataplane bpf-loader ingress job-health"),
    ("federation", "gossip exports multiregion connect agent-daemons agent-net dns api-mesh cli-cluster ui"),
    ("firewalls", "netlink agent-net port-access"),
    ("host_networks", "agent-net dataplane bpf-loader scheduler"),
    ("https", "pki acl http-util agent-http"),
    ("ingress", "ingress http-codec route-tags daemon agent-daemons vault"),
    ("installer", "config"),
    ("invalid_input", "jobspec job-validation document hcl1 config pki cli-workloads"),
    ("lab_cleanup", ""),
    (
        "manual",
        "jobspec config template scheduler consensus agent-allocs agent-volumes volume-backup cli-workloads \
        cli-cluster cli-access cli-services",
    ),
    ("masquerade", "agent-net netlink bpf-loader abi packet"),
    (
        "mesh",
        "connect mesh-config ingress http-codec daemon agent-daemons agent-net dataplane bpf-loader pki resolver \
        api-consul api-mesh cli-services cli-consul",
    ),
    ("mtu", "agent-net netlink bpf-loader"),
    ("names", "drivers docker-client agent-allocs resolver"),
    ("networks", "agent-net netlink dataplane bpf-loader abi packet"),
    ("pushed_images", "images agent-http api-mesh cli-workloads"),
    ("refused_programs", "bpf-loader connect agent-daemons agent-net agent-http"),
    ("releases", "consensus agent-registry agent-allocs agent-volumes volume-backup images drivers compose pki"),
    ("repairs", "agent-net agent-addresses netlink bpf-loader daemon agent-daemons"),
    (
        "servers",
        "consensus pki acl sso audit config document hcl1 agent-registry api-nomad api-consul consul-api \
        cli-access cli-cluster cli-consul ui",
    ),
    ("stress", "agent-net dataplane bpf-loader abi"),
    ("task_api", "acl agent-http agent-allocs api-nomad"),
    (
        "traffic",
        "traffic agent-traffic job-health metrics otlp syslog log-shipper ingress bpf-loader agent-http \
        api-mesh cli-services ui",
    ),
    ("unmatched", "traffic agent-traffic agent-http api-mesh cli-services resolver ingress"),
    ("vault", "vault template agent-allocs"),
    ("volumes", "agent-volumes volume-files volume-backup cloud http-client scheduler api-mesh cli-workloads"),
    ("zero", "autoscaler scheduler agent-traffic dataplane dns resolver ingress template api-consul"),
];

pub fn all() -> BTreeSet<&'static str> {
    SUBJECTS.iter().map(|(lab, _)| *lab).collect()
}

/// The labs to run after a change of a crate that they start or are built from.
pub fn concerning(package: &str) -> BTreeSet<&'static str> {
    let rows = SUBJECTS.iter().filter(|(_, crates)| crates.split_whitespace().any(|name| name == package));
    let mut labs: BTreeSet<&str> = rows.map(|(lab, _)| *lab).collect();
    if labs.is_empty() {
        return all();
    }
    labs.insert(ESSENTIALS);
    labs
}

/// The labs that use a file of their own package: all, unless it is part of one.
pub fn using(file: &Path) -> BTreeSet<&'static str> {
    let entry = file.strip_prefix(DIRECTORY).ok().and_then(|inside| inside.iter().next());
    let module = entry.and_then(|entry| Path::new(entry).file_stem()?.to_str());
    all().into_iter().find(|lab| Some(*lab) == module).map_or_else(all, |lab| [lab].into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_lab_has_a_row_and_every_crate_of_a_row_exists() {
        let main = include_str!("../../../tests/netns/tests/labs/main.rs");
        let modules = main.lines().filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'));
        assert_eq!(all(), modules.collect());

        let packages = crate::workspace::packages().unwrap();
        for name in SUBJECTS.iter().flat_map(|(_, crates)| crates.split_whitespace()) {
            assert!(packages.iter().any(|package| package.name == name), "no crate is named {name}");
        }
    }
}
