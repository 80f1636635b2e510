//! Tests with real processes in network namespaces. Each says in its `ignore` attribute what it needs. Run them with
//! `cargo xtask test --test labs`, which provides that where it can, and starts this program once for each module. A new
//! module needs a row in xtask/src/suite/labs.rs.

mod addresses;
mod alb;
mod autoscaling;
mod aws_groups;
mod causes;
mod changes;
mod chaos;
mod compose;
mod connect;
mod connected_udp;
mod containers;
mod dataplane;
mod dev;
mod diagnoses;
mod essentials;
mod failover;
mod federation;
mod firewalls;
mod host_networks;
mod https;
mod ingress;
mod installer;
mod invalid_input;
mod lab_cleanup;
mod manual;
mod masquerade;
mod mesh;
mod mtu;
mod names;
mod networks;
mod pushed_images;
mod refused_programs;
mod releases;
mod repairs;
mod servers;
mod stress;
mod task_api;
mod traffic;
mod unmatched;
mod vault;
mod volumes;
mod zero;
