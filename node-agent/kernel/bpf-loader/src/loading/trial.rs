//! Finds out whether this kernel accepts every program of an object. Nothing is attached or pinned.

use std::net::{Ipv4Addr, SocketAddrV4};

use aya::EbpfLoader;
use usertext::one_line;

use super::constants::Constants;
use crate::{Counting, DnsListener, Features, WireguardInterfaces, egress, http_hooks, masquerade, syn_filter};

/// Which of the data path's optional code the verifier sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Options {
    /// No events, DNS listener, WireGuard, bridge or further interface.
    Off,
    On,
}

#[derive(Debug, Default)]
pub struct Report {
    /// How many programs the kernel has accepted.
    pub loaded: usize,
    pub failures: Vec<LoadFailure>,
}

#[derive(Debug)]
pub struct LoadFailure {
    /// One line.
    pub summary: String,
    /// The whole error, with the verifier's log.
    pub details: String,
}

/// Tries the object without which no agent starts.
pub fn of_datapath() -> Report {
    of_object(crate::object(), Options::Off)
}

/// Tries the other objects of this binary, each of which serves one feature.
pub fn of_features() -> Report {
    let mut all = Report::default();
    for object in [egress::OBJECT, http_hooks::OBJECT, masquerade::OBJECT, syn_filter::OBJECT] {
        let report = of_object(object.0.to_vec(), Options::Off);
        all.loaded += report.loaded;
        all.failures.extend(report.failures);
    }
    all
}

/// Loads each program of an object file, as an agent would on this kernel, and goes on after a failure.
pub fn of_object(bytes: Vec<u8>, options: Options) -> Report {
    let constants = constants(options);
    let values = constants.values();
    let mut loader = EbpfLoader::new();
    // Only the data path's object has constants.
    for (name, value) in &values {
        loader.override_global(name, value, false);
    }
    loader.override_global("AGENT_CGROUP", &1_u64, false);

    let mut report = Report::default();
    let mut object = match loader.load(&crate::adapted_to(constants.features, bytes)) {
        Ok(object) => object,
        Err(error) => {
            let details = one_line(&error);
            let summary = format!("failed to load an eBPF object: {}", details.lines().next().unwrap_or_default());
            report.failures.push(LoadFailure { summary, details });
            return report;
        }
    };
    for (name, program) in object.programs_mut() {
        match super::load(program) {
            Ok(()) => report.loaded += 1,
            Err(error) => {
                report
                    .failures
                    .push(LoadFailure { summary: super::describe(name, &error), details: error.to_string() });
            }
        }
    }
    report
}

fn constants(options: Options) -> Constants {
    let is_on = options == Options::On;
    Constants {
        features: Features::probe(),
        events_enabled: is_on,
        has_port_interfaces: is_on,
        has_bridge: is_on,
        snat_port_min: crate::SNAT_PORT_MIN,
        counting: Counting::Packets,
        dns: is_on.then_some(DnsListener { address: SocketAddrV4::new(Ipv4Addr::LOCALHOST, 53), rate_limit: 1000 }),
        wireguard: is_on.then_some(WireguardInterfaces { device: 2, tc_end: 3, xdp_end: 4 }),
    }
}
