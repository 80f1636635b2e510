//! Reasons for which packets are counted: everything but ordinary forwarding.

/// What became of a packet that a [`Reason`] was counted for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// Left to the network stack, untouched.
    Passed,
    /// Dropped silently.
    Dropped,
    /// Dropped, with a TCP reset or an ICMP error to the sender.
    Answered,
    /// Forwarded, but something noteworthy happened.
    Noted,
}

impl Kind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Dropped => "dropped",
            Self::Answered => "answered",
            Self::Noted => "noted",
        }
    }

    /// One sentence for the reference of metrics.
    pub const fn description(self) -> &'static str {
        match self {
            Self::Passed => "The packet was passed to the kernel's network stack unchanged.",
            Self::Dropped => "The packet was dropped silently.",
            Self::Answered => "The packet was dropped, and its sender got a TCP reset or an ICMP error.",
            Self::Noted => "The event is informational; it does not by itself mean that a packet was lost.",
        }
    }
}

macro_rules! reasons {
    ($($(#[doc = $doc:literal])+ $variant:ident = $value:literal, $name:literal, $kind:ident;)+) => {
        /// Index into the `reasons` map. Values are part of the pinned layout: add at the end. Each variant's comment
        /// is its description in the reference of metrics.
        #[repr(u32)]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Reason { $($(#[doc = $doc])+ $variant = $value),+ }

        impl Reason {
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// The name that metrics and the CLI show.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),+ }
            }

            /// One sentence for the reference of metrics.
            pub const fn description(self) -> &'static str {
                match self { $(Self::$variant => concat!($($doc),+).trim_ascii()),+ }
            }

            #[inline(always)]
            pub const fn kind(self) -> Kind {
                match self { $(Self::$variant => Kind::$kind),+ }
            }
        }
    };
}

impl Reason {
    /// The reason's number plus one, for fields in which zero means that there is no reason.
    #[inline(always)]
    pub const fn code(self) -> u32 {
        self as u32 + 1
    }
}

reasons! {
    /// The destination service has no backends.
    NoBackend = 0, "no_backend", Dropped;
    /// The flow's backend has been removed.
    BackendDown = 1, "backend_down", Dropped;
    /// The backend's node is unknown, or the MAC address of its next hop is not resolved yet.
    NodeUnresolved = 2, "node_unresolved", Dropped;
    /// A TCP connection was reset because the service has no backends.
    ResetNoBackend = 3, "reset_no_backend", Answered;
    /// The packet exceeds the tunnel's MTU and could be neither fragmented nor answered with an ICMP error.
    TooBig = 4, "too_big_for_tunnel", Dropped;
    /// The packet's TTL or hop limit expired.
    TtlExpired = 5, "ttl_expired", Dropped;
    /// A tunnelled packet came from an address that is not a node of the cluster.
    TunnelPeerUnknown = 6, "tunnel_peer_unknown", Dropped;
    /// The contents of a tunnelled packet do not match its tunnel header.
    TunnelMalformed = 7, "tunnel_malformed", Dropped;
    /// The packet is for an allocation address that is not on this node.
    NotOurEndpoint = 8, "not_our_endpoint", Dropped;
    /// The MAC address of the next hop is not resolved yet.
    NeighbourUnresolved = 9, "neighbour_unresolved", Dropped;
    /// The node has no route to the packet's destination.
    NoRoute = 10, "no_route", Dropped;
    /// The flow collides with another one, and no replacement source port is free.
    AliasExhausted = 11, "alias_exhausted", Dropped;
    /// The kernel failed to resize or rewrite the packet, for example for lack of headroom for the tunnel headers.
    AdjustRoomFailed = 12, "headroom_refused", Dropped;
    /// The flow table is full: both buckets of a new flow hold only active connections.
    FlowTableFull = 13, "flow_table_refused", Dropped;
    /// A service's Maglev table refers to an invalid slot or backend.
    RingCorrupt = 14, "ring_damaged", Dropped;

    /// The frame has nested VLAN tags, or is in a VLAN and not IP.
    Vlan = 15, "vlan_tagged", Passed;
    /// A fragmented packet has IPv4 options.
    Ipv4Options = 16, "ipv4_options", Passed;
    /// A fragment matches no known datagram, for example because it arrived before the first fragment.
    Fragment = 17, "fragment", Passed;
    /// The packet's headers are truncated or inconsistent.
    Truncated = 18, "truncated", Passed;

    /// The client's source port was replaced because another flow to the same backend uses it.
    FlowAliased = 19, "flow_aliased", Noted;
    /// An established connection was missing from the flow table and was inserted again.
    FlowRecreated = 20, "flow_recreated", Noted;
    /// An established connection was missing from the backend cache, so the Maglev table selected its backend.
    EntryMiss = 21, "entry_cache_miss", Noted;
    /// A connect call failed because the service has no backends.
    ConnectRefused = 22, "connect_refused", Noted;
    /// A tunnelled packet for the node's own address was delivered to its network stack.
    TunnelToHost = 23, "tunnel_to_host", Noted;

    /// IP forwarding is disabled on the interface (`net.ipv4.conf.<interface>.forwarding`).
    ForwardingDisabled = 24, "forwarding_disabled", Dropped;
    /// A TCP connection was reset because its backend has been removed.
    ResetBackendGone = 25, "reset_backend_gone", Answered;
    /// A TCP connection was reset because its backend's address is no longer on this node.
    ResetNotOurEndpoint = 26, "reset_not_our_endpoint", Answered;
    /// A bucket of the flow table stayed locked by other CPUs for too long.
    FlowTableBusy = 27, "flow_table_busy", Dropped;
    /// The backend cache is full, so the Maglev table selects the backend for each packet of the flow.
    EntryFull = 28, "entry_cache_full", Noted;
    /// The target of a tail call is not loaded.
    ProgramMissing = 29, "program_missing", Dropped;

    /// The packet has unsupported IPv6 extension headers: a routing header with segments left, or too many headers.
    Ipv6Extensions = 30, "ipv6_extensions", Passed;
    /// The packet exceeds the tunnel's MTU, and its sender got an ICMP Packet Too Big error.
    IcmpTooBigSent = 31, "told_too_big", Answered;
    /// The packet's TTL or hop limit expired, and its sender got an ICMP Time Exceeded error.
    IcmpTtlExpiredSent = 32, "told_ttl_expired", Answered;

    /// The service's allowlist or the node's firewall excludes the client's address.
    SourceDenied = 33, "source_refused", Dropped;
    /// An ICMP error refers to an unknown flow.
    StrayIcmpError = 34, "stray_icmp_error", Dropped;
    /// A flow event was lost because the event buffer was full.
    EventLost = 35, "event_lost", Noted;
    /// No SNAT source port is free on this node for a flow to an external backend.
    SnatPortsExhausted = 36, "outside_ports_exhausted", Dropped;
    /// The packet was fragmented to fit the tunnel's MTU.
    FragmentedForTunnel = 37, "cut_up_for_tunnel", Noted;
    /// An allocation or process sent a packet with a spoofed source address, or a forged tunnel packet.
    SourceSpoofed = 38, "source_forged", Dropped;
    /// No intention allows the allocation to connect to the service.
    IntentionDenied = 39, "intention_refused", Answered;
    /// A DNS query was answered in the kernel.
    DnsAnswered = 40, "dns_answered", Noted;
    /// A DNS query was passed to the DNS server process.
    DnsPassed = 41, "dns_passed", Noted;
    /// The IPv6 client of a reply from an external backend is unknown until that client sends another packet.
    SnatClientUnknown = 42, "outside_client_forgotten", Dropped;
    /// A DNS query from outside the node was answered in the kernel.
    DnsXdpAnswered = 43, "dns_xdp_answered", Noted;
    /// A DNS query from outside the node was passed to the network stack, because of its form, its name or its client.
    DnsXdpPassed = 44, "dns_xdp_passed", Noted;
    /// A DNS query from outside the node was passed to the network stack, because its client is over the rate limit.
    DnsXdpRateLimited = 45, "dns_xdp_rate_limited", Noted;
    /// A plain TCP connection was refused because its destination requires mutual TLS.
    PlainRefused = 46, "plain_refused", Answered;
    /// A connect call failed because its destination requires mutual TLS, and the mesh process does not listen.
    MeshUnavailable = 47, "mesh_unavailable", Answered;
    /// A connection on one node was allowed only because the intentions of its destination are audited.
    IntentionAudited = 48, "intention_audited", Noted;
    /// A connection was redirected to the mesh process.
    MeshRedirected = 49, "mesh_steered", Noted;
    /// The egress policy of the allocation does not list the destination; TCP connections are refused at once.
    EgressDenied = 50, "egress_denied", Dropped;
    /// A tunnelled packet arrived unencrypted at a node that requires WireGuard.
    TunnelUnencrypted = 51, "tunnel_unencrypted", Dropped;
    /// The first packet of a flow has woken a service that was scaled to zero; its retransmission gets through.
    AwaitingInstance = 52, "awaiting_instance", Dropped;
    /// An allocation's new flow to the outside found no free source port, or no room in the masquerade table.
    MasqueradeExhausted = 53, "masquerade_exhausted", Dropped;
    /// An instance's refusal of a connection to a kernel port was dropped, so that the client's next SYN finds another.
    RefusalDropped = 54, "refusal_dropped", Dropped;
    /// A node with outdated routes sent a connection to an address that its service has left.
    StaleRoute = 55, "stale_route", Answered;
}
