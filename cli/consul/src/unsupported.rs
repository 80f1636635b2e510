//! Consul's commands that are refused by name.

const ENTERPRISE: &str = "it is a feature of Consul Enterprise";

/// Each with its reason. A name also stands for its subcommands.
pub const UNSUPPORTED: &[(&str, &str)] = &[
    ("acl templated-policy", "use service and node identities, or write a policy"),
    ("acl translate-rules", "Consul removed legacy rules in 1.11; translate them with your Consul before moving"),
    ("connect", "the service mesh needs no sidecar proxy; give the job's service a `connect` block"),
    ("debug", "`meshctl operator debug` collects an archive for the whole cluster"),
    ("exec", "nodes run no commands on request; submit a `sysbatch` job"),
    ("keyring", "traffic between nodes uses mutual TLS instead of gossip keys; see `meshctl operator ca rotate`"),
    ("license", ENTERPRISE),
    ("namespace", ENTERPRISE),
    ("operator area", ENTERPRISE),
    ("operator autopilot state", "`meshctl operator autopilot health` shows the servers' health"),
    ("operator usage", "`consul catalog services` and `consul catalog nodes` list what is registered"),
    ("partition", ENTERPRISE),
    ("peering", "cluster peering is not supported yet; `meshctl region` links clusters"),
    ("resource", "Consul's resource API is not supported"),
    ("services export", "`meshctl region export` shares a service with other regions"),
    ("services exported-services", "`meshctl region exports` lists them"),
    ("snapshot agent", "the `snapshots` block of a server's configuration takes snapshots periodically"),
    ("snapshot decode", "`consul snapshot inspect` summarizes a snapshot"),
    ("tls", "the cluster issues its own certificates; those for the HTTP API may come from any CA"),
    ("troubleshoot", "`meshctl route trace` shows what a node does with a packet"),
];
