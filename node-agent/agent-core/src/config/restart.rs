//! Tells which changes of a reloaded configuration a running agent cannot apply.

use super::AgentConfig;

impl AgentConfig {
    /// Settings that differ and take effect only when the agent restarts, by their names in configuration
    /// files.
    pub fn changes_needing_restart(&self, other: &Self) -> Vec<&'static str> {
        let found = [
            ("compatibility_mode", self.compatibility_mode != other.compatibility_mode),
            ("client.mode", self.mode != other.mode),
            ("client.node_id", self.node_id != other.node_id),
            ("region", self.region != other.region),
            ("data_dir", self.data_dir != other.data_dir),
            ("client.alloc_dir", self.alloc_dir != other.alloc_dir),
            ("client.drivers", self.tasks.drivers != other.tasks.drivers),
            ("client.disable_remote_exec", self.tasks.disable_remote_exec != other.tasks.disable_remote_exec),
            ("join", self.join_secrets != other.join_secrets),
            ("name", self.name != other.name),
            ("datacenter", self.datacenter != other.datacenter),
            ("client.node_pool", self.node.pool != other.node.pool),
            ("client.cloud", self.cloud != other.cloud),
            ("client.servers", self.servers != other.servers),
            ("client.network_interface", (&self.uplink, self.address) != (&other.uplink, other.address)),
            ("client.network, client.gateway", self.topology != other.topology),
            ("client.plain_routes", self.data_path.plain_routes != other.data_path.plain_routes),
            ("client.wireguard", self.data_path.wireguard != other.data_path.wireguard),
            ("client.inspect_traffic", self.data_path.inspect_traffic != other.data_path.inspect_traffic),
            ("client.tune_uplink", self.data_path.tune_uplink != other.data_path.tune_uplink),
            ("client.vip_clients", self.data_path.vip_clients != other.data_path.vip_clients),
            ("client.host_network", self.data_path.host_networks != other.data_path.host_networks),
            ("client.cni_…", self.tasks.cni != other.tasks.cni),
            ("client.host_volume…_dir", self.tasks.dynamic_volumes != other.tasks.dynamic_volumes),
            ("client.flows", self.data_path.flows != other.data_path.flows),
            ("client.min_outside_port", self.data_path.snat_port_min != other.data_path.snat_port_min),
            ("client.pin_root", self.data_path.pin_root != other.data_path.pin_root),
            ("ports.http", (self.http_bind, &self.http_options) != (other.http_bind, &other.http_options)),
            ("tls", self.http_tls != other.http_tls),
            ("limits", self.http_per_client_max != other.http_per_client_max),
            ("acl", self.acl != other.acl),
            ("ports.consul", (self.consul_bind, &self.consul_options) != (other.consul_bind, &other.consul_options)),
            ("consul_api.datacenter", self.consul.datacenter != other.consul.datacenter),
            ("consul_api.node_id", self.consul.node_id != other.consul.node_id),
            ("ports.consul_https", self.consul_https != other.consul_https),
            ("ports.dns", !self.dns.addresses().eq(other.dns.addresses())),
            ("ingress", self.ingress != other.ingress),
            ("dns.domain", self.dns.options.domain != other.dns.options.domain),
            ("dns.consul", self.dns.consul_servers != other.dns.consul_servers),
            ("dns.recursors, dns.allow_recursion", self.dns.recursion() != other.dns.recursion()),
            ("dns.xdp, dns.xdp_rate_limit", self.dns.options.xdp_rate_limit != other.dns.options.xdp_rate_limit),
            ("client.max_kill_timeout", self.tasks.kill_timeout_max != other.tasks.kill_timeout_max),
            ("client.artifact", self.tasks.artifact_dirs != other.tasks.artifact_dirs),
            ("client.reserved.cores", self.node.reserved_cores != other.node.reserved_cores),
            ("client.gc_…", self.tasks.gc != other.tasks.gc),
            ("client.disk_limits", self.tasks.disk_limits != other.tasks.disk_limits),
            ("client.container_disk_limits", self.tasks.container_disk_limits != other.tasks.container_disk_limits),
            ("telemetry", self.telemetry != other.telemetry),
            ("client.log_sink", self.log_sinks != other.log_sinks),
            ("vault", self.vault != other.vault),
            ("aws, client.drain_on_shutdown, leave_on_…", self.lifecycle != other.lifecycle),
            ("plugin raw_exec", self.raw_exec != other.raw_exec),
            ("plugin exec, plugin java", self.allow_caps != other.allow_caps),
            ("plugin docker", self.docker != other.docker),
            ("plugin podman", self.podman != other.podman),
        ];
        found.into_iter().filter(|(_, differs)| *differs).map(|(key, _)| key).collect()
    }
}
