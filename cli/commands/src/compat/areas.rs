//! The features by area, in Markdown with links into the manual. These are the ones that no table of keys, routes or
//! commands can show.

pub(super) struct Area {
    pub title: &'static str,
    /// Links to the manual's pages; may be empty.
    #[cfg_attr(not(test), expect(dead_code, reason = "only the generator of the page reads it"))]
    pub pages: &'static str,
    pub works: &'static [&'static str],
    pub not_yet: &'static [&'static str],
}

pub(super) const AREAS: &[Area] = &[
    Area {
        title: "Replacing Nomad, Consul and fabio",
        pages: "[drop-in](../reference/drop-in.md), [migration](../install/migration.md)",
        works: &[
            "the names `nomad` and `consul`, with their `agent` and their other commands",
            "their configuration files and `fabio.properties` as they are; `meshctl migrate config` translates them",
            "`meshctl migrate import` copies jobs, variables, keys, policies, tokens, namespaces and intentions",
        ],
        not_yet: &["importing CSI volumes, prepared queries and services that were registered outside jobs"],
    },
    Area {
        title: "Closed by default, unlike in Nomad, Consul and fabio",
        pages: "[security](../reference/security.md)",
        works: &[
            "namespaces reach each other after `meshctl namespace allow`; their keys and metrics are their own",
            "the node's firewall also decides about containers' ports, which Docker opens past it; \
             `client.firewall_exempt_ports` lists exceptions",
            "the ingress answers at the uplink, and at the interfaces in `ingress.interfaces`",
            "only the proxies in `ingress.trusted_proxies` may state a client's address",
            "an intention that denies has effect without Connect",
            "artifacts get the node's credentials with `client.artifact.node_credentials`",
            "a program can register under a job's service name if that has `mesh.registered` in its `meta`",
            "a server with only the `encrypt` key joins if the others' `retry_join` lists it, or one of them invites it",
        ],
        not_yet: &[],
    },
    Area {
        title: "Jobs",
        pages: "[job files](../jobs/job-files.md), [scheduler](../reference/scheduler.md)",
        works: &[
            "job types `service`, `batch`, `system` and `sysbatch`; periodic and parameterized jobs",
            "constraints, affinities, spreads, node pools",
            "preemption, rescheduling, disconnection, drains",
            "`depends_on`, disruption budgets, rebalancing",
            "`update` with canaries, also for system jobs, and with start-first",
            "plan, scale, revert and restart; `scaling` for autoscalers, and a [built-in one](../jobs/autoscaling.md)",
            "[`multiregion`](../reference/regions.md#multiregion-jobs), also with a takeover of lost regions",
            "[tags of versions](../reference/scheduler.md#keep-a-version-of-a-job); job files in \
             [HCL1](../reference/job-specification.md#files-in-hcl1)",
        ],
        not_yet: &[
            "`schedule`, and `consul` with a namespace or another cluster",
            "a second `network` block in a group",
        ],
    },
    Area {
        title: "Tasks",
        pages: "[looking inside](../jobs/debugging.md), [security](../reference/security.md)",
        works: &[
            "drivers `exec`, `raw_exec`, `docker`, `podman`, `java` and `qemu`",
            "host volumes, [dynamic host volumes and CSI volumes](../jobs/volumes.md), devices, reserved CPU cores",
            "disks that stay on their node or migrate",
            "lifecycle hooks, sidecars, leaders",
            "[templates](../reference/job-specification.md#templates) with the functions of consul-template and sprig; \
             [artifacts](../reference/artifacts.md)",
            "tokens and secrets from [Vault](../reference/vault.md), and identities that other services can verify",
            "[`secret` blocks](../jobs/secrets.md#refer-to-secrets-in-the-job-file), for secrets in Vault and in \
             variables",
            "the cluster's API for tasks, with their own identity and \
             [socket](../jobs/secrets.md#use-the-api-from-inside-a-task)",
            "HTTP, TCP, gRPC, script and TTL checks",
            "restart, signal, stop and stats; running programs and reading files inside tasks",
            "`action` blocks: commands for operators",
        ],
        not_yet: &["`numa`", "snapshots, clones and expansion of CSI volumes; volumes as block devices"],
    },
    Area {
        title: "Load balancing and network",
        pages: "",
        works: &[
            "IPv4 and IPv6, TCP and UDP",
            "ports at other addresses of a node (`host_network`)",
            "[networks of CNI plugins](../reference/job-specification.md#networks-of-cni-plugins) (`cni/…`)",
            "virtual addresses for services, and ports on every node (`urlprefix-:80 proto=tcp`)",
            "Maglev hashing with weights, zone preference, slow start, session affinity, allow lists",
            "replies through the node that took the connection (`via-entry` tunnel), or straight to the client \
             (`direct`)",
            "an overlay network between allocations, and masquerading for their traffic to the outside",
            "load balancing at the socket, for programs inside the cluster",
            "resets for connections whose instance is gone, ICMP in both directions, fragmented packets",
            "instances on machines without an agent, with IPv4 or IPv6 addresses",
            "[addresses from pools](../traffic/addresses.md) that move between nodes, by ARP and NDP or with BIRD or FRR",
            "[kernel ports that carry HTTP](../reference/ingress.md#kernel-ports-that-carry-http), whose keep-alive \
             connections leave \
             failing instances",
            "VLANs, bridges, bonds and teams as uplinks; nodes with different MTUs; [tuning of network \
             cards](../reference/host-network.md#network-cards)",
            "[rates, errors and latency](../reference/traffic.md) of the whole cluster: `meshctl route list`, `show`, \
             `watch`, `top`, \
             `tap`, `trace`, `flows` and `drops`; Prometheus metrics",
        ],
        not_yet: &["IPv6 between nodes that have no IPv4"],
    },
    Area {
        title: "Service mesh",
        pages: "[service mesh](../traffic/mesh.md), [gateways and native services](../reference/mesh.md)",
        works: &[
            "`connect` with `sidecar_service` and upstreams, without Envoy and sidecars",
            "TLS 1.3 between services, both of which prove who they are",
            "transparent mTLS for a cluster, a namespace or a service; `transparent_proxy`",
            "intentions between services, with or without TLS, also by path and method",
            "[routers, splitters and resolvers](../reference/mesh-config.md) for HTTP between services",
            "ingress and terminating `gateway`, `expose`, `native`, and the common keys of `config`",
        ],
        not_yet: &[
            "mesh and API gateways; gateways in network mode `host`; sockets as upstreams",
            "Envoy and its settings; other CA providers, such as Vault",
        ],
    },
    Area {
        title: "HTTP routes",
        pages: "[HTTP routes](../reference/ingress.md)",
        works: &[
            "fabio's tags, on port 9999 of every node: hosts, paths, weights, redirects, access lists",
            "websockets, and gRPC with `dsthost`",
            "HTTPS with [certificates](../reference/certificates.md) from variables, Vault, ACME or a directory; TLS \
             passthrough \
             by server name",
            "the PROXY protocol in both directions",
            "[options of routes](../reference/route-options.md): gzip, HSTS, headers, CORS, rate limits, passwords, \
             forward \
             authentication, sticky cookies, routing by header or cookie, timeouts, retry budgets, ejection",
            "retries; instances that refuse connections are skipped",
            "a page for requests without a route; access logs in JSON and in fabio's formats",
            "client certificates (fabio's `clientca`); pages for 502, 503 and 504",
            "serving while the agent is down, and after its restart without a server",
            "health endpoints for load balancers, for the node and for each service",
        ],
        not_yet: &[
            "`pxyproto=true` for HTTP",
            "`route add` to a host name",
            "rate limits that nodes count together",
            "ACME with DNS-01 or external account binding",
        ],
    },
    Area {
        title: "Web interface",
        pages: "[web interface](../reference/web-interface.md)",
        works: &[
            "servers, nodes, jobs, allocations, logs, services, all of them live",
            "running, changing, dispatching, scaling, restarting and stopping jobs; deployments; drains",
            "terminals, files, variables, keys, routes, topology",
            "signing in with OIDC, a token or a link",
        ],
        not_yet: &[],
    },
    Area {
        title: "Servers",
        pages: "[servers](../reference/servers.md)",
        works: &[
            "Raft on disk, autopilot; snapshots, also on a schedule to S3 or a directory",
            "clusters that form by themselves; joining with a token, with `encrypt` or with a certificate",
            "mTLS from the cluster's own certificate authority, with renewal",
            "peers that probe each other's kernels to find lost nodes",
            "keys and variables, sessions and locks",
            "tokens and policies ([access](../operate/access.md)), [namespaces and \
             quotas](../reference/access.md#namespaces)",
            "[single sign-on](../reference/access.md#single-sign-on) with OIDC and JWT; the [audit \
             log](../reference/audit.md)",
            "blocking queries, event stream, also as gRPC",
            "the files that jobs were submitted as",
            "[regions](../traffic/regions.md) that find each other by gossip, also behind NAT, with replicated \
             policies and tokens",
            "[services across regions](../reference/regions.md#exported-services) and [far \
             datacenters](../reference/regions.md#far-datacenters), through gateways",
        ],
        not_yet: &["UDP between regions", "Consul's auth method types `kubernetes` and `aws-iam`"],
    },
    Area {
        title: "Nodes",
        pages: "[configuration](../reference/configuration-files.md)",
        works: &[
            "configuration files that can be reloaded, and metadata that can change at runtime",
            "agents [without root or eBPF](../reference/host-network.md#nodes-without-root-or-ebpf)",
            "`meshctl doctor`, and `meshctl top` for what nodes and allocations use",
            "metrics of tasks and of the machine, with Nomad's names (`telemetry`)",
            "finding servers through AWS, Google Cloud and Azure",
            "draining at shutdown, at scale-in and at spot interruptions; a [Terraform module for \
             AWS](../install/aws.md)",
        ],
        not_yet: &["finding servers through other cloud providers"],
    },
    Area {
        title: "DNS",
        pages: "",
        works: &[
            "[Consul's names](../reference/dns.md#names) of services, mesh proxies, nodes and prepared queries, with \
             SRV \
             records, in `.cluster` and `.consul`; others there are asked of a [Consul that still \
             runs](../install/migration.md)",
            "PTR records for nodes, virtual addresses and instances",
            "[all other names](../reference/dns.md#all-other-names), with a cache, for allocations; for programs on \
             the node and \
             listed clients, with `dns.recursors`",
            "metadata of nodes in TXT records",
            "answers from the kernel to allocations and other machines that ask for addresses of services and nodes",
        ],
        not_yet: &[],
    },
    Area {
        title: "Consul's API",
        pages: "[ports and TLS](../reference/configuration-files.md#http-api-for-other-machines)",
        works: &[
            "`/v1/catalog` and `/v1/health`, also for datacenters of [other regions](../traffic/regions.md)",
            "`?stale` and `?cached` reads of a service [from the \
             node](../reference/servers.md#reads-that-a-node-answers), for \
             an hour also without servers",
            "`/v1/kv`, `/v1/session` and `/v1/txn`, also over what is registered through the catalog",
            "`/v1/query`: prepared queries and templates, with failover to other datacenters and regions",
            "`/v1/event/fire` and `/v1/event/list`",
            "`/v1/connect/intentions` and [`/v1/config`](../reference/mesh-config.md), if the servers have \
             `node_api = \"everything\"` ([servers](../reference/servers.md)); `/v1/discovery-chain`",
            "`/v1/connect/ca` and `/v1/agent/connect`, for [native services](../reference/mesh.md#native-services)",
            "programs that register themselves as services, with HTTP, TCP, UDP, gRPC, HTTP/2, TTL and alias checks",
            "checks and maintenance of whole nodes",
            "[services and checks in configuration files](../reference/drop-in.md#definitions-in-configuration-files), there also with scripts",
            "`/v1/acl`: [tokens, policies and roles](../operate/access.md), with service and node identities",
            "`/v1/operator`, `/v1/snapshot` and `/v1/coordinate`; joining, leaving and `monitor`",
            "`TaggedAddresses` of services, and of machines without an agent",
            "`/v1/catalog/register` and `/v1/catalog/deregister`, for machines without an agent, with checks that \
             [consul-esm](../reference/drop-in.md#instances-without-an-agent) runs",
            "`/v1/agent/version`, `host`, `reload` and `metrics`, and what user interfaces read from \
             `/v1/internal/ui`",
        ],
        not_yet: &["Docker and OS service checks", "prepared queries with a `Token` or `Connect`"],
    },
];
