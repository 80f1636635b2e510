//! Reasons for which packets are counted: everything but ordinary forwarding.

/// What became of a packet that a [`Reason`] was counted for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// Left to the network stack, untouched.
    Passed,
    /// Dropped silently.
    Dropped,
    /// Dropped, and the sender was told by a reset or an ICMP error.
    Answered,
    /// Forwarded, but something noteworthy happened.
    Noted,
}

macro_rules! reasons {
    ($($(#[$doc:meta])* $variant:ident = $value:literal, $name:literal, $kind:ident;)+) => {
        /// Index into the `reasons` map. Values are part of the pinned layout: add at the end.
        #[repr(u32)]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Reason { $($(#[$doc])* $variant = $value),+ }

        impl Reason {
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// The name that metrics and the CLI show.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),+ }
            }

            #[inline(always)]
            pub const fn kind(self) -> Kind {
                match self { $(Self::$variant => Kind::$kind),+ }
            }
        }
    };
}

reasons! {
    /// The dialled address has no backend in its ring.
    NoBackend = 0, "no_backend", Dropped;
    /// The flow's backend is gone.
    BackendDown = 1, "backend_down", Dropped;
    /// The backend's node is unknown or its MAC is not resolved.
    NodeUnresolved = 2, "node_unresolved", Dropped;
    /// Answered with a reset: the dialled address has no backend.
    ResetNoBackend = 3, "reset_no_backend", Answered;
    /// Too big for the tunnel.
    TooBig = 4, "too_big_for_tunnel", Dropped;
    /// TTL would reach zero.
    TtlExpired = 5, "ttl_expired", Dropped;
    /// A tunnelled frame from an address that is no node.
    TunnelPeerUnknown = 6, "tunnel_peer_unknown", Dropped;
    /// A tunnelled frame from a node whose contents do not match its header.
    TunnelMalformed = 7, "tunnel_malformed", Dropped;
    /// A tunnelled frame for an address that is not on this node.
    NotOurEndpoint = 8, "not_our_endpoint", Dropped;
    /// A tunnelled reply whose next hop has no MAC yet.
    NeighbourUnresolved = 9, "neighbour_unresolved", Dropped;
    /// A tunnelled reply to an address that the node has no route to.
    NoRoute = 10, "no_route", Dropped;
    /// No free source port for a flow that collides with another one.
    AliasExhausted = 11, "alias_exhausted", Dropped;
    /// The kernel refused to make room for, or remove, the outer headers.
    AdjustRoomFailed = 12, "headroom_refused", Dropped;
    /// The flow table has no place for a new flow: both of its buckets are full of active connections.
    FlowTableFull = 13, "flow_table_refused", Dropped;
    /// A ring points outside its slots, or to a backend that does not exist.
    RingCorrupt = 14, "ring_damaged", Dropped;

    /// A VLAN inside another one, or something other than IP in a VLAN.
    Vlan = 15, "vlan_tagged", Passed;
    /// IPv4 options.
    Ipv4Options = 16, "ipv4_options", Passed;
    /// A fragment.
    Fragment = 17, "fragment", Passed;
    /// Headers that are cut short.
    Truncated = 18, "truncated", Passed;

    /// The client's source port was replaced because another flow had it.
    FlowAliased = 19, "flow_aliased", Noted;
    /// The flow table had no entry for an established connection, and one was written again.
    FlowRecreated = 20, "flow_recreated", Noted;
    /// The entry's cache had no entry for an established flow, so the ring chose its backend.
    EntryMiss = 21, "entry_cache_miss", Noted;
    /// A connect was refused at the socket because the address has no backends.
    ConnectRefused = 22, "connect_refused", Noted;
    /// A tunnelled packet for the node's own address went to the network stack.
    TunnelToHost = 23, "tunnel_to_host", Noted;

    /// The interface does not forward: its `net.ipv4.conf.<interface>.forwarding` is off.
    ForwardingDisabled = 24, "forwarding_disabled", Dropped;
    /// Answered with a reset: the backend of the connection is gone.
    ResetBackendGone = 25, "reset_backend_gone", Answered;
    /// Answered with a reset: the connection leads to an address that is no longer on this node.
    ResetNotOurEndpoint = 26, "reset_not_our_endpoint", Answered;
    /// Other CPUs held a bucket of the flow table for too long.
    FlowTableBusy = 27, "flow_table_busy", Dropped;
    /// The entry's cache had no place for a flow's backend: the ring decides for each packet until there is one.
    EntryFull = 28, "entry_cache_full", Noted;
    /// The target of a tail call is not loaded.
    ProgramMissing = 29, "program_missing", Dropped;

    /// IPv6 extension headers that are not parsed: a routing header with segments left, or too many headers.
    Ipv6Extensions = 30, "ipv6_extensions", Passed;
    /// Answered with Packet Too Big: the tunnel takes no packet of that size.
    IcmpTooBigSent = 31, "told_too_big", Answered;
    /// Answered with Time Exceeded: the hop limit would reach zero.
    IcmpTtlExpiredSent = 32, "told_ttl_expired", Answered;

    /// The service does not allow this client.
    SourceDenied = 33, "source_refused", Dropped;
    /// An ICMP error about a packet of an unknown flow.
    StrayIcmpError = 34, "stray_icmp_error", Dropped;
    /// The event buffer was full, so the listener missed an event.
    EventLost = 35, "event_lost", Noted;
    /// No free source port on this node for a flow to a backend outside the mesh.
    SnatPortsExhausted = 36, "outside_ports_exhausted", Dropped;
    /// Fragmented in two because it was too long for the tunnel.
    FragmentedForTunnel = 37, "cut_up_for_tunnel", Noted;
    /// An allocation used the source address of another allocation or of a node.
    SourceSpoofed = 38, "source_forged", Dropped;
    /// No intention lets the allocation connect to the service.
    IntentionDenied = 39, "intention_refused", Answered;
    /// A DNS query that the kernel answered.
    DnsAnswered = 40, "dns_answered", Noted;
    /// A DNS query that the kernel left to the resolver's process.
    DnsPassed = 41, "dns_passed", Noted;
    /// A reply from a backend outside the mesh whose IPv6 client is no longer known. The client's next packet changes that.
    SnatClientUnknown = 42, "outside_client_forgotten", Dropped;
}
