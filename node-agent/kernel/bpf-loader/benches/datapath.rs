//! Benchmark of the cost of a packet, with BPF_PROG_TEST_RUN.
//!
//! A value is the program's time beyond that of an empty program, which is shown beside it, because absolute times
//! depend on the machine. Arguments select the rows whose names contain them.
//!
//! If `BASELINE_OBJECT` names a copy of an earlier `meshctl-bench.bpf.o`, each row is compared with that instead.

use std::{
    env,
    error::Error,
    fs,
    os::fd::{AsFd, AsRawFd},
    process::Command,
};

use abi::{
    Backend, Be16, Be32, CacheBucket, CachedEndpoint, CachedNode, DnsAnswer, DnsName, Ip6, Node, RingHead, Source,
    UPLINK_READY, Uplink, VipBucket, VipKey, VipValue, firewall, maps, programs,
};
use aya::{
    Ebpf, EbpfLoader, Pod, TestRun, TestRunOptions,
    maps::{Array, HashMap, LpmTrie, Map, MapData, PerCpuArray, ProgramArray, lpm_trie::Key},
    programs::{SchedClassifier, Xdp},
};
use bench_report::{Report, Row, Series};
use nix::sched::{CloneFlags, unshare};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const OBJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../target/bpf/meshctl-bench.bpf.o");
const BASELINE_ENV: &str = "BASELINE_OBJECT";
/// The time of a packet as a multiple of that with the baseline's object.
const BASELINE_RATIO_MAX: f64 = 1.05;
const REPEAT: u32 = 100_000;
const ROUNDS: u32 = 60;
const CPU: usize = 0;
/// A table for 256K flows.
const ENTRY_BITS: u32 = 16;
const NODE: [u8; 4] = [10, 77, 0, 11];
const PEER: [u8; 4] = [10, 77, 0, 12];
const CLIENT: [u8; 4] = [10, 78, 0, 0];
const VIP: [u8; 4] = [10, 43, 0, 1];
const IPV6_PREFIX: [u8; 16] = [0xfd, 1, 2, 3, 4, 5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
const LOCAL: [u8; 4] = [10, 64, 0, 2];
const REMOTE: [u8; 4] = [10, 64, 0, 66];
const TCP: u8 = 6;
const UDP: u8 = 17;
const ACK: u8 = 16;
const SYN: u8 = 2;
const DNS_PORT: u16 = 8600;
const DNS_NAME: &[u8] = b"\x03web\x07service\x07cluster\0";
const UNIT: &str = "ns beyond an empty program";
const NEW_TO_TUNNEL: &str = "new TCP flow, to the tunnel";
const NEW_TO_LOCAL: &str = "new TCP flow, to a local backend";
/// The time for a new flow to a local backend, which is entered into two tables, as a multiple of that to the tunnel.
const NEW_TO_LOCAL_RATIO_MAX: f64 = 1.7;

/// Must match `programs/src/bench/mod.rs`.
#[repr(C)]
#[derive(Clone, Copy)]
struct Plan {
    flows: u32,
    moves: i32,
    pair: u32,
    pad: u32,
    headers: [u8; 120],
}

// SAFETY: repr(C), integers only, no padding.
#[expect(unsafe_code, reason = "aya::Pod is an unsafe trait")]
unsafe impl Pod for Plan {}

/// One path through a program.
struct Case {
    name: &'static str,
    /// Headers of the packet.
    headers: fn() -> [u8; 116],
    flows: u32,
    /// Number of bytes by which the program moves the start of the frame.
    moves: i32,
    /// The verdict that every run must have.
    action: usize,
    program: Measured,
    /// Whether the backend has answered these flows before, so that they are established connections in the
    /// table of its node.
    answered: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Measured {
    Uplink,
    Veth,
}

const PASS: usize = 2;
const TX: usize = 3;
const REDIRECT: usize = 4;
const TC_REDIRECT: usize = 7;
const WRAPS: i32 = -(packet::OUTER as i32);

const PLAIN: Case = Case {
    name: "not for a VIP, passed",
    headers: || to_vip(443, TCP, ACK),
    flows: 1,
    moves: 0,
    action: PASS,
    program: Measured::Uplink,
    answered: false,
};

/// Measured with a table for 256K flows.
const CASES: &[Case] = &[
    PLAIN,
    Case { name: "IPv6 established, 1 flow, to the tunnel", headers: by_ipv6, moves: WRAPS, action: TX, ..PLAIN },
    Case {
        name: "established, 1 flow, to the tunnel",
        headers: || to_vip(80, TCP, ACK),
        moves: WRAPS,
        action: TX,
        ..PLAIN
    },
    Case {
        name: "established, 64K flows, to the tunnel",
        headers: || to_vip(80, TCP, ACK),
        flows: 1 << 16,
        moves: WRAPS,
        action: TX,
        ..PLAIN
    },
    Case { name: NEW_TO_TUNNEL, headers: || to_vip(80, TCP, SYN), flows: 1 << 20, moves: WRAPS, action: TX, ..PLAIN },
    Case { name: "UDP, 1 flow, to the tunnel", headers: || to_vip(80, UDP, 0), moves: WRAPS, action: TX, ..PLAIN },
    Case {
        name: "established, 1 flow, to a local backend",
        headers: || to_vip(81, TCP, ACK),
        answered: true,
        action: REDIRECT,
        ..PLAIN
    },
    Case {
        name: "established, 64K flows, to a local backend",
        headers: || to_vip(81, TCP, ACK),
        answered: true,
        flows: 1 << 16,
        action: REDIRECT,
        ..PLAIN
    },
    Case { name: NEW_TO_LOCAL, headers: || to_vip(81, TCP, SYN), flows: 1 << 20, action: REDIRECT, ..PLAIN },
    Case {
        name: "reply at the entry, out of the tunnel",
        headers: reply_in_tunnel,
        moves: -WRAPS,
        action: TX,
        ..PLAIN
    },
    Case {
        name: "reply at the backend's veth (TC)",
        headers: answer,
        answered: true,
        action: TC_REDIRECT,
        program: Measured::Veth,
        ..PLAIN
    },
    Case { name: "DNS query from outside, three addresses", headers: dns_query, action: TX, ..PLAIN },
];

/// Measured with a table for 4M flows.
const MANY: &[Case] = &[Case {
    name: "established, 1M flows, to the tunnel",
    headers: || to_vip(80, TCP, ACK),
    flows: 1 << 20,
    moves: WRAPS,
    action: TX,
    ..PLAIN
}];

/// Measured at a kernel port of a node whose firewall admits a list of clients.
const BEHIND_FIREWALL: &[Case] = &[
    Case {
        name: "established, 1 flow, to the tunnel, with a firewall",
        headers: || to_vip(80, TCP, ACK),
        moves: WRAPS,
        action: TX,
        ..PLAIN
    },
    Case {
        name: "new TCP flow, to the tunnel, with a firewall that admits 1,000 ranges",
        headers: || to_vip(80, TCP, SYN),
        flows: 1 << 20,
        moves: WRAPS,
        action: TX,
        ..PLAIN
    },
];

fn main() -> Result<()> {
    let chosen: Vec<String> = env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    let is_known =
        |word: &&String| CASES.iter().chain(MANY).chain(BEHIND_FIREWALL).any(|case| case.name.contains(word.as_str()));
    if let Some(word) = chosen.iter().find(|word| !is_known(word)) {
        return Err(format!("no row has `{word}` in its name: try `new`, `established`, `reply` or `DNS`").into());
    }
    let wanted = |case: &&Case| chosen.is_empty() || chosen.iter().any(|word| case.name.contains(word.as_str()));
    bench_report::pin_thread(CPU)?;
    enter_lab()?;
    if let Ok(baseline) = env::var(BASELINE_ENV) {
        return compare(&baseline, CASES.iter().filter(wanted));
    }
    let mut report = Report::new("datapath");
    let mut new_to_tunnel = None;
    for (entry_bits, cases, has_firewall) in
        [(ENTRY_BITS, CASES, false), (20, MANY, false), (ENTRY_BITS, BEHIND_FIREWALL, true)]
    {
        if !cases.iter().any(|case| wanted(&case)) {
            continue;
        }
        let mut bench = Bench::load(OBJECT, entry_bits)?;
        if has_firewall {
            bench.add_firewall()?;
        }
        for case in cases.iter().filter(wanted) {
            let Cost { net, empty } = bench.measure(case)?;
            let row = Row::cost(case.name, UNIT, Series::one("meshctl", net));
            let row = row.reference(Series::one("empty program", empty));
            if case.name == NEW_TO_TUNNEL {
                new_to_tunnel = Some(Series::one("to the tunnel", net));
            }
            report.add(match new_to_tunnel.take_if(|_| case.name == NEW_TO_LOCAL) {
                Some(baseline) => row.baseline(baseline).target_ratio(NEW_TO_LOCAL_RATIO_MAX),
                None => row,
            });
        }
        if !has_firewall {
            report.add(bench.memory(entry_bits)?);
        }
    }
    Ok(report.finish()?)
}

/// Measures our object and the baseline's in turns. Both are loaded anew for each round, so that no result depends on
/// one placement of code and maps in memory.
fn compare<'a>(baseline: &str, cases: impl Iterator<Item = &'a Case>) -> Result<()> {
    let mut samples: Vec<_> = cases.map(|case| (case, [Vec::new(), Vec::new()])).collect();
    for _ in 0..bench_report::ROUNDS {
        let mut benches = [Bench::load(OBJECT, ENTRY_BITS)?, Bench::load(baseline, ENTRY_BITS)?];
        for (case, times) in &mut samples {
            for (bench, times) in benches.iter_mut().zip(times) {
                times.push(bench.measure(case)?.net);
            }
        }
    }
    let mut report = Report::new("datapath");
    for (case, [ours, theirs]) in samples {
        let row = Row::cost(case.name, UNIT, Series::values("meshctl", ours));
        report.add(row.baseline(Series::values("baseline", theirs)).target_ratio(BASELINE_RATIO_MAX));
    }
    Ok(report.finish()?)
}

/// Enters a new network namespace, whose first interface leads to the clients, so that replies can be
/// routed.
fn enter_lab() -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    let steps = [
        "link set lo up",
        "link add up0 index 77 type veth peer name far0",
        "address add 10.77.0.11/24 dev up0",
        "link set up0 up",
        "link set far0 up",
        "neighbour replace 10.77.0.1 lladdr 02:00:00:00:00:01 dev up0 nud permanent",
        "route add default via 10.77.0.1",
    ];
    for step in steps {
        let status = Command::new("ip").args(step.split(' ')).status()?;
        if !status.success() {
            return Err(format!("ip {step}: {status}").into());
        }
    }
    fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
    Ok(())
}

/// Nanoseconds per packet.
struct Cost {
    /// The program's time beyond `empty`.
    net: f64,
    empty: f64,
}

struct Bench {
    object: Ebpf,
}

impl Bench {
    #[expect(clippy::disallowed_methods, reason = "a failed load ends the benchmark with its error")]
    fn load(object: &str, entry_bits: u32) -> Result<Self> {
        let bytes = fs::read(object)
            .map_err(|error| format!("failed to read {object}: {error}; `cargo xtask bench datapath` builds one"))?;
        let mut loader = EbpfLoader::new();
        loader.map_max_entries(maps::ENTRY_FLOWS, 1 << entry_bits);
        let mask = (1_u32 << entry_bits) - 1;
        loader.override_global("ENTRY_MASK", &mask, true);
        let dns_port = u32::from(DNS_PORT);
        loader.override_global("DNS_LISTEN_PORT", &dns_port, true).override_global("DNS_RATE_LIMIT", &u32::MAX, true);
        let mut bench = Self { object: loader.load(&bytes)? };
        for (index, name) in programs::XDP_TAIL_CALLS {
            let program = bench.program(name)?;
            program.load()?;
            let fd = program.fd()?.try_clone()?;
            let mut handed_on: ProgramArray<_> =
                bench.object.map_mut(maps::PROGRAMS).ok_or("a map is missing")?.try_into()?;
            handed_on.set(index, &fd, 0)?;
        }
        for name in ["bench_empty", "bench_wrapper", "bench_uplink"] {
            bench.program(name)?.load()?;
        }
        for name in ["bench_tc_empty", "bench_tc_wrapper", "bench_tc_veth"] {
            bench.classifier(name)?.load()?;
        }
        bench.fill()?;
        bench.fill_dns()?;
        Ok(bench)
    }

    fn program(&mut self, name: &str) -> Result<&mut Xdp> {
        Ok(self.object.program_mut(name).ok_or("a program is missing")?.try_into()?)
    }

    fn classifier(&mut self, name: &str) -> Result<&mut SchedClassifier> {
        Ok(self.object.program_mut(name).ok_or("a program is missing")?.try_into()?)
    }

    fn array<V: Pod>(&mut self, name: &str) -> Result<Array<&mut MapData, V>> {
        Ok(self.object.map_mut(name).ok_or("a map is missing")?.try_into()?)
    }

    fn fill(&mut self) -> Result<()> {
        let addr = Be32::from_bytes;
        let uplink = Uplink {
            addr: addr(NODE),
            overlay_addr: addr([10, 64, 0, 1]),
            ifindex: 77,
            flags: UPLINK_READY,
            mac: [2; 6],
            mtu: 1500,
            ipv6_prefix: Ip6::from_bytes(IPV6_PREFIX),
            seed: 0x5eed,
            ..Uplink::default()
        };
        self.array(maps::UPLINK)?.set(0, &uplink, 0)?;
        let node = Node { addr: addr(PEER), dmac: [4; 6], flags: 0 };
        self.array(maps::NODES)?.set(1, &node, 0)?;
        self.array(maps::TUNNELS)?.set(1, &packet::tunnel_to(&uplink, &node), 0)?;
        let near = addr(PEER).get() & (maps::NODE_CACHE_MAX - 1);
        self.array(maps::NODE_CACHE)?.set(near, &CachedNode { addr: addr(PEER), index: 1 }, 0)?;
        let ifindex = 1;
        let mac = [6; 6];
        let host_mac = [8; 6];
        let near = CachedEndpoint { addr: addr(LOCAL), ifindex, mac, host_mac };
        self.array(maps::ENDPOINT_CACHE)?.set(u32::from(LOCAL[3]), &near, 0)?;
        for (id, to, node, port, proto) in
            [(1_u32, REMOTE, 1, 80, TCP), (2, LOCAL, 0, 81, TCP), (3, REMOTE, 1, 80, UDP)]
        {
            let flags = if node == 0 { abi::BACKEND_LOCAL } else { 0 };
            let backend = Backend { addr: addr(to), port: Be16::new(8080), proto, flags, node, service: id };
            self.array(maps::BACKENDS)?.set(id, &backend, 0)?;
            let key = VipKey { addr: addr(VIP), port: Be16::new(port), proto, pad: 0 };
            self.add_frontend(key, VipValue { frontend: id as u16, flags: 0, ring: id })?;
            // The largest ring, so that the result includes its cache misses.
            let base = id * 70_000;
            let class = 6;
            self.array(maps::RING_HEADS)?.set(id, &RingHead::new(base, class, 1).word(), 0)?;
            let mut slots = self.array(maps::RING_SLOTS)?;
            (base / 2..(base + abi::slab_size(class)).div_ceil(2))
                .try_for_each(|pair| slots.set(pair, &abi::Slots { ids: [id; 2] }, 0))?;
        }
        Ok(())
    }

    /// Adds a name, and a lease for the client that never expires (`programs/src/shared/dns_leases.rs`).
    fn fill_dns(&mut self) -> Result<()> {
        let mut words = [[0; 4]; 16];
        words.as_flattened_mut()[..DNS_NAME.len()].copy_from_slice(DNS_NAME);
        let addresses = [Be32::from_bytes(LOCAL); abi::DNS_ADDRESSES_MAX];
        let answer = DnsAnswer { addresses, count: 3, families: abi::DNS_IPV4, ..DnsAnswer::default() };
        let answers = self.object.map_mut(maps::DNS_ANSWERS).ok_or("a map is missing")?;
        HashMap::try_from(answers)?.insert(&DnsName { words: words.map(u32::from_ne_bytes) }, &answer, 0)?;
        let [client, node] = [CLIENT, NODE].map(Be32::from_bytes);
        let mut leases = self.array::<[u64; 3]>("dns_leases")?;
        let slot = packet::FlowHash::of_client(client).bucket() % leases.len();
        Ok(leases.set(slot, &[u64::from(client.raw()) << 32 | u64::from(node.raw()), u64::MAX, 0], 0)?)
    }

    /// Makes port 80 one of the node's own, and restricts it to the clients' range and 999 others.
    fn add_firewall(&mut self) -> Result<()> {
        const LIST: u32 = 3;
        let mut uplink: Uplink = self.array(maps::UPLINK)?.get(&0, 0)?;
        uplink.flags |= abi::UPLINK_FIREWALL;
        self.array(maps::UPLINK)?.set(0, &uplink, 0)?;
        let port = VipKey { addr: Be32::from_bytes(VIP), port: Be16::new(80), proto: TCP, pad: 0 };
        self.array(maps::VIPS)?.set(port.buckets().0, &VipBucket::default(), 0)?;
        self.add_frontend(port, VipValue { frontend: 1, flags: abi::VIP_NODE_ADDR, ring: 1 })?;

        let mut trie: LpmTrie<_, Source, u32> =
            self.object.map_mut(maps::FIREWALL).ok_or("a map is missing")?.try_into()?;
        let of_port = Source { frontend: firewall::port_key(&port, false), addr: Ip6::default() };
        trie.insert(&Key::new(u32::from(firewall::ADDRESS_BITS) + 16, of_port), &LIST, 0)?;
        for number in 0..1000 {
            let network = Be32::from_bytes((u32::from_be_bytes(CLIENT) + (number << 17)).to_be_bytes());
            let range = Source { frontend: firewall::list_key(LIST), addr: Ip6::MAPPED.map_ipv4(network) };
            trie.insert(&Key::new(u32::from(firewall::LIST_BITS) + 96 + 16, range), &firewall::ALLOW, 0)?;
        }
        Ok(())
    }

    fn add_frontend(&mut self, key: VipKey, value: VipValue) -> Result<()> {
        let (first, _) = key.buckets();
        let mut vips: Array<_, VipBucket> = self.array(maps::VIPS)?;
        let mut bucket = vips.get(&first, 0)?;
        let free = bucket.keys.iter().position(|key| *key == 0).ok_or("a bucket is full")?;
        (bucket.keys[free], bucket.values[free]) = (key.word(), value.word());
        Ok(vips.set(first, &bucket, 0)?)
    }

    fn measure(&mut self, case: &Case) -> Result<Cost> {
        let [empty, wrapper, whole] = match case.program {
            Measured::Uplink => ["bench_empty", "bench_wrapper", "bench_uplink"],
            Measured::Veth => ["bench_tc_empty", "bench_tc_wrapper", "bench_tc_veth"],
        };
        if case.answered {
            self.connect(case.flows)?;
        }
        self.plan(case, false)?;
        self.time(whole, case.program, case.flows / REPEAT + 1)?; // every flow is known, every table warm
        let mut times = [f64::MAX; 4];
        let mut right = [0; 4];
        for _ in 0..ROUNDS {
            // Measured alternately, so that other load on the machine affects all of them.
            for (variant, (program, pair)) in
                [(empty, false), (wrapper, false), (wrapper, true), (whole, false)].into_iter().enumerate()
            {
                self.plan(case, pair)?;
                let before = self.actions(case.action)?;
                times[variant] = times[variant].min(self.time(program, case.program, 1)?);
                right[variant] += self.actions(case.action)? - before;
            }
        }
        let [empty, alone, pair, measured] = times;
        let runs = u64::from(ROUNDS) * u64::from(REPEAT);
        if right[3] < runs {
            return Err(format!("{}: {} of {runs} packets took the path", case.name, right[3]).into());
        }
        let undo = (pair - alone) / 2.0;
        Ok(Cost { net: measured - alone - if case.moves == 0 { 0.0 } else { undo }, empty })
    }

    /// The memory that the kernel uses for the table of choices, independent of the number of flows.
    fn memory(&self, entry_bits: u32) -> Result<Row> {
        const MEBIBYTE: f64 = 1_048_576.0;
        let Some(Map::Array(table)) = self.object.map(maps::ENTRY_FLOWS) else { return Err("a map is missing".into()) };
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", table.fd().as_fd().as_raw_fd()))?;
        let held = info.lines().find_map(|line| line.strip_prefix("memlock:")).ok_or("the kernel does not say")?;
        let held = Series::one("meshctl", held.trim().parse::<f64>()? / MEBIBYTE);
        let configured = Series::one("configured", (size_of::<CacheBucket>() << entry_bits) as f64 / MEBIBYTE);
        let name = format!("memory of a backend cache for {}K flows", (packet::flows::WAYS << entry_bits) / 1024);
        Ok(Row::cost(name, "MiB", held).baseline(configured).target_ratio(1.1))
    }

    /// Establishes flows to the local backend: a SYN, a response, and one more packet.
    fn connect(&mut self, flows: u32) -> Result<()> {
        let rounds = flows / REPEAT + 1;
        for (headers, program, kind) in [
            ((|| to_vip(81, TCP, SYN)) as fn() -> _, "bench_uplink", Measured::Uplink),
            (answer, "bench_tc_veth", Measured::Veth),
            (|| to_vip(81, TCP, ACK), "bench_uplink", Measured::Uplink),
        ] {
            self.plan(&Case { headers, flows, ..PLAIN }, false)?;
            self.time(program, kind, rounds)?;
        }
        Ok(())
    }

    fn plan(&mut self, case: &Case, pair: bool) -> Result<()> {
        let mut headers = [0; 120];
        headers[..116].copy_from_slice(&(case.headers)());
        let plan = Plan { flows: case.flows - 1, moves: case.moves, pair: pair.into(), pad: 0, headers };
        Ok(self.array("bench_plan")?.set(0, &plan, 0)?)
    }

    /// The fastest of several runs, in nanoseconds per packet, because other load can only add time.
    fn time(&mut self, program: &str, kind: Measured, samples: u32) -> Result<f64> {
        let mut best = f64::MAX;
        for _ in 0..samples {
            let frame = [0_u8; 160];
            let context = context();
            let options = TestRunOptions { data_in: Some(&frame), repeat: REPEAT, ..TestRunOptions::new() };
            let result = match kind {
                Measured::Uplink => {
                    self.program(program)?.test_run(TestRunOptions { ctx_in: Some(&context), ..options })?
                }
                Measured::Veth => self.classifier(program)?.test_run(options)?,
            };
            best = best.min(result.duration.as_nanos() as f64);
        }
        Ok(best)
    }

    fn actions(&self, action: usize) -> Result<u64> {
        let map = self.object.map("bench_actions").ok_or("a map is missing")?;
        let actions: PerCpuArray<&MapData, u64> = map.try_into()?;
        Ok(actions.get(&(action as u32), 0)?.iter().sum())
    }
}

/// A TCP segment to the IPv6 address of the service.
fn by_ipv6() -> [u8; 116] {
    let mut f = [0; 116];
    f[12..15].copy_from_slice(&[0x86, 0xdd, 0x60]);
    f[19] = 20;
    (f[20], f[21]) = (TCP, 64);
    f[22..26].copy_from_slice(&[0x20, 1, 0xd, 0xb8]);
    f[38..50].copy_from_slice(&IPV6_PREFIX[..12]);
    f[50..54].copy_from_slice(&VIP);
    f[54..58].copy_from_slice(&[0x9c, 0x40, 0, 80]);
    (f[66], f[67]) = (0x50, ACK);
    f
}

/// `struct xdp_md` of a frame of 160 bytes that arrived at the test uplink.
fn context() -> [u8; 24] {
    let words: [u32; 6] = [0, 160, 0, 77, 0, 0];
    let mut bytes = [0; 24];
    for (place, word) in bytes.chunks_mut(4).zip(words) {
        place.copy_from_slice(&word.to_ne_bytes());
    }
    bytes
}

fn to_vip(port: u16, proto: u8, flags: u8) -> [u8; 116] {
    segment([CLIENT, VIP], [0, port], proto, flags)
}

fn segment([src, dst]: [[u8; 4]; 2], [src_port, dst_port]: [u16; 2], proto: u8, flags: u8) -> [u8; 116] {
    let mut f = [0; 116];
    f[12] = 8;
    f[14] = 0x45;
    f[17] = 40;
    f[20] = 0x40;
    f[22] = 64;
    f[23] = proto;
    f[26..30].copy_from_slice(&src);
    f[30..34].copy_from_slice(&dst);
    f[34..36].copy_from_slice(&src_port.to_be_bytes());
    f[36..38].copy_from_slice(&dst_port.to_be_bytes());
    if proto == TCP {
        f[46] = 0x50;
        f[47] = flags;
    }
    f
}

fn answer() -> [u8; 116] {
    segment([LOCAL, CLIENT], [8080, 0x4000], TCP, ACK)
}

/// A reply as the backend's node sends it.
fn reply_in_tunnel() -> [u8; 116] {
    let outer = packet::Outer {
        src_mac: [4; 6],
        dst_mac: [2; 6],
        src: Be32::from_bytes(PEER),
        dst: Be32::from_bytes(NODE),
        src_port: Be16::new(50_000),
        inner_len: 40,
        kind: packet::Kind::Reply,
        target: packet::Target::default(),
    };
    let mut f = [0; 116];
    f[..packet::OUTER].copy_from_slice(&outer.bytes());
    f[packet::OUTER..].copy_from_slice(&segment([VIP, CLIENT], [80, 0], TCP, ACK)[..54]);
    f
}

/// A query from the client of the wrappers' first flow, with valid checksums.
fn dns_query() -> [u8; 116] {
    let message = [&[7, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0], DNS_NAME, &[0, 1, 0, 1]].concat();
    let mut f = segment([CLIENT, NODE], [0x4000, DNS_PORT], UDP, 0);
    let len = 8 + message.len() as u8;
    (f[17], f[39]) = (20 + len, len);
    f[42..][..message.len()].copy_from_slice(&message);
    let header = checksum(&f[14..34], 0);
    // The addresses of the pseudo header are right in front of the datagram.
    let datagram = checksum(&f[26..], u32::from(UDP) + u32::from(len));
    f[24..26].copy_from_slice(&header);
    f[40..42].copy_from_slice(&datagram);
    f
}

fn checksum(bytes: &[u8], start: u32) -> [u8; 2] {
    let sum = bytes
        .as_chunks::<2>()
        .0
        .iter()
        .fold(start, |sum, pair| sum + u32::from(u16::from_be_bytes([pair[0], pair[1]])));
    let sum = (sum & 0xffff) + (sum >> 16);
    (!((sum + (sum >> 16)) as u16)).to_be_bytes()
}
