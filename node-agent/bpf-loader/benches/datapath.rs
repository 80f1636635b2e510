//! Benchmark of the cost of a packet, with BPF_PROG_TEST_RUN.
//!
//! Prints a table and writes target/bench/datapath.json. A value is the program's time without the test
//! harness but including the time of an empty program, as in the tables of other load balancers; the
//! net value excludes that, too. Limits are ratios to the empty program of the same run, because
//! absolute times depend on the machine. The ratios of other load balancers were measured in the same
//! way on one machine. Arguments select rows by name.

use std::{
    env,
    error::Error,
    fs,
    os::fd::{AsFd, AsRawFd},
    path::Path,
    process::Command,
};

use abi::{
    Backend, Be16, Be32, CacheBucket, CachedEndpoint, CachedNode, Ip6, Node, RingHead, UPLINK_READY, Uplink, VipBucket,
    VipKey, VipValue, maps, programs,
};
use aya::{
    Ebpf, EbpfLoader, Pod, TestRun, TestRunOptions,
    maps::{Array, Map, MapData, PerCpuArray, ProgramArray},
    programs::{SchedClassifier, Xdp},
};
use nix::{
    sched::{CloneFlags, CpuSet, sched_setaffinity, unshare},
    unistd::Pid,
};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const OBJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/bpf/meshctl-bench.bpf.o");
const REPORT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/bench/datapath.json");
const REPEAT: u32 = 100_000;
const ROUNDS: u32 = 60;
const CPU: usize = 0;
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
    bar: f64,
    /// The best of the measured load balancers, relative to its empty program.
    peer: Option<(&'static str, f64)>,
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
    bar: 2.8,
    peer: Some(("Cilium, DSR", 73.0 / 27.0)),
};

/// Measured with a table for 256K flows.
const CASES: &[Case] = &[
    PLAIN,
    Case {
        name: "IPv6 established, 1 flow, to the tunnel",
        headers: by_ipv6,
        moves: WRAPS,
        action: TX,
        bar: 5.0,
        peer: Some(("Katran, IPIP", 159.0 / 27.0)),
        ..PLAIN
    },
    Case {
        name: "established, 1 flow, to the tunnel",
        headers: || to_vip(80, TCP, ACK),
        moves: WRAPS,
        action: TX,
        bar: 4.2,
        peer: Some(("Katran, IPIP", 159.0 / 27.0)),
        ..PLAIN
    },
    Case {
        name: "established, 64K flows, to the tunnel",
        headers: || to_vip(80, TCP, ACK),
        flows: 1 << 16,
        moves: WRAPS,
        action: TX,
        bar: 10.0,
        peer: Some(("Katran, IPIP", 278.0 / 27.0)),
        ..PLAIN
    },
    Case {
        name: "new TCP flow, to the tunnel",
        headers: || to_vip(80, TCP, SYN),
        flows: 1 << 20,
        moves: WRAPS,
        action: TX,
        bar: 12.0,
        peer: Some(("Katran, IPIP", 758.0 / 27.0)),
        ..PLAIN
    },
    Case {
        name: "UDP, 1 flow, to the tunnel",
        headers: || to_vip(80, UDP, 0),
        moves: WRAPS,
        action: TX,
        bar: 4.5,
        peer: Some(("Katran, IPIP", 188.0 / 27.0)),
        ..PLAIN
    },
    Case {
        name: "established, 1 flow, to a local backend",
        headers: || to_vip(81, TCP, ACK),
        answered: true,
        action: REDIRECT,
        bar: 4.5,
        peer: None,
        ..PLAIN
    },
    Case {
        name: "established, 64K flows, to a local backend",
        headers: || to_vip(81, TCP, ACK),
        answered: true,
        flows: 1 << 16,
        action: REDIRECT,
        bar: 10.0,
        peer: None,
        ..PLAIN
    },
    Case {
        name: "new TCP flow, to a local backend",
        headers: || to_vip(81, TCP, SYN),
        flows: 1 << 20,
        action: REDIRECT,
        bar: 40.0,
        peer: None,
        ..PLAIN
    },
    Case {
        name: "reply at the entry, out of the tunnel",
        headers: reply_in_tunnel,
        moves: -WRAPS,
        action: TX,
        bar: 4.0,
        peer: None,
        ..PLAIN
    },
    Case {
        name: "reply at the backend's veth (TC)",
        headers: answer,
        answered: true,
        action: TC_REDIRECT,
        program: Measured::Veth,
        bar: 9.0,
        peer: None,
        ..PLAIN
    },
];

/// Measured with a table for 4M flows.
const MANY: &[Case] = &[Case {
    name: "established, 1M flows, to the tunnel",
    headers: || to_vip(80, TCP, ACK),
    flows: 1 << 20,
    moves: WRAPS,
    action: TX,
    bar: 12.0,
    peer: None,
    ..PLAIN
}];

fn main() -> Result<()> {
    let chosen: Vec<String> = env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    let wanted = |case: &&Case| chosen.is_empty() || chosen.iter().any(|word| case.name.contains(word.as_str()));
    stay_on_one_cpu()?;
    enter_lab()?;
    let mut rows = Vec::new();
    for (entry_bits, cases) in [(16, CASES), (20, MANY)] {
        let mut bench = Bench::load(entry_bits)?;
        for case in cases.iter().filter(wanted) {
            rows.push(bench.measure(case)?);
        }
        rows.push(bench.memory(entry_bits)?);
    }
    print(&rows);
    write(&rows)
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

fn stay_on_one_cpu() -> Result<()> {
    let mut cpus = CpuSet::new();
    cpus.set(CPU)?;
    Ok(sched_setaffinity(Pid::from_raw(0), &cpus)?)
}

struct Row {
    name: &'static str,
    unit: &'static str,
    value: f64,
    /// The time of the empty program; for memory, the configured table size.
    empty: f64,
    bar: f64,
    peer: Option<(&'static str, f64)>,
}

impl Row {
    fn ratio(&self) -> f64 {
        self.value / self.empty
    }

    fn holds(&self) -> bool {
        self.ratio() <= self.bar
    }
}

struct Bench {
    object: Ebpf,
}

impl Bench {
    fn load(entry_bits: u32) -> Result<Self> {
        let bytes =
            fs::read(OBJECT).map_err(|e| format!("{OBJECT}: {e}: run `cargo xtask ebpf` with the feature `bench`"))?;
        let mut loader = EbpfLoader::new();
        loader.map_max_entries(maps::ENTRY_FLOWS, 1 << entry_bits);
        let mask = (1_u32 << entry_bits) - 1;
        loader.override_global("ENTRY_MASK", &mask, true);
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
        self.array(maps::UPLINK)?.set(0, uplink, 0)?;
        let node = Node { addr: addr(PEER), dmac: [4; 6], flags: 0 };
        self.array(maps::NODES)?.set(1, node, 0)?;
        self.array(maps::TUNNELS)?.set(1, packet::tunnel_to(&uplink, &node), 0)?;
        let near = addr(PEER).get() & (maps::NODE_CACHE_MAX - 1);
        self.array(maps::NODE_CACHE)?.set(near, CachedNode { addr: addr(PEER), index: 1 }, 0)?;
        let (ifindex, mac, host_mac) = (1, [6; 6], [8; 6]);
        let near = CachedEndpoint { addr: addr(LOCAL), ifindex, mac, host_mac };
        self.array(maps::ENDPOINT_CACHE)?.set(u32::from(LOCAL[3]), near, 0)?;
        for (id, to, node, port, proto) in
            [(1_u32, REMOTE, 1, 80, TCP), (2, LOCAL, 0, 81, TCP), (3, REMOTE, 1, 80, UDP)]
        {
            let flags = if node == 0 { abi::BACKEND_LOCAL } else { 0 };
            let backend = Backend { addr: addr(to), port: Be16::new(8080), proto, flags, node, service: id };
            self.array(maps::BACKENDS)?.set(id, backend, 0)?;
            let key = VipKey { addr: addr(VIP), port: Be16::new(port), proto, pad: 0 };
            self.add_frontend(key, VipValue { frontend: id as u16, flags: 0, ring: id })?;
            // The largest ring, so that the result includes its cache misses.
            let (base, class) = (id * 70_000, 6);
            self.array(maps::RING_HEADS)?.set(id, RingHead::new(base, class, 1).word(), 0)?;
            let mut slots = self.array(maps::RING_SLOTS)?;
            (base / 2..(base + abi::slab_size(class)).div_ceil(2))
                .try_for_each(|pair| slots.set(pair, abi::Slots { ids: [id; 2] }, 0))?;
        }
        Ok(())
    }

    fn add_frontend(&mut self, key: VipKey, value: VipValue) -> Result<()> {
        let (first, _) = key.buckets();
        let mut vips: Array<_, VipBucket> = self.array(maps::VIPS)?;
        let mut bucket = vips.get(&first, 0)?;
        let free = bucket.keys.iter().position(|key| *key == 0).ok_or("a bucket is full")?;
        (bucket.keys[free], bucket.values[free]) = (key.word(), value.word());
        Ok(vips.set(first, bucket, 0)?)
    }

    fn measure(&mut self, case: &Case) -> Result<Row> {
        let [empty, wrapper, whole] = match case.program {
            Measured::Uplink => ["bench_empty", "bench_wrapper", "bench_uplink"],
            Measured::Veth => ["bench_tc_empty", "bench_tc_wrapper", "bench_tc_veth"],
        };
        if case.answered {
            self.connect(case.flows)?;
        }
        self.plan(case, false)?;
        self.time(whole, case.program, case.flows / REPEAT + 1)?; // every flow is known, every table warm
        let (mut times, mut right) = ([f64::MAX; 4], [0; 4]);
        for _ in 0..ROUNDS {
            // Measured alternately, so that other load on the machine affects all of them.
            for (turn, (program, pair)) in
                [(empty, false), (wrapper, false), (wrapper, true), (whole, false)].into_iter().enumerate()
            {
                self.plan(case, pair)?;
                let before = self.actions(case.action)?;
                times[turn] = times[turn].min(self.time(program, case.program, 1)?);
                right[turn] += self.actions(case.action)? - before;
            }
        }
        let ([empty, alone, pair, measured], runs) = (times, u64::from(ROUNDS) * u64::from(REPEAT));
        if right[3] < runs {
            return Err(format!("{}: {} of {runs} packets took the path", case.name, right[3]).into());
        }
        let undo = (pair - alone) / 2.0;
        let value = measured - alone - if case.moves == 0 { 0.0 } else { undo } + empty;
        Ok(Row { name: case.name, unit: "ns", value, empty, bar: case.bar, peer: case.peer })
    }

    /// The memory that the kernel uses for the table of choices, independent of the number of flows.
    fn memory(&self, entry_bits: u32) -> Result<Row> {
        const MEBIBYTE: f64 = 1_048_576.0;
        let Some(Map::Array(table)) = self.object.map(maps::ENTRY_FLOWS) else { return Err("a map is missing".into()) };
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", table.fd().as_fd().as_raw_fd()))?;
        let held = info.lines().find_map(|line| line.strip_prefix("memlock:")).ok_or("the kernel does not say")?;
        let (value, empty) =
            (held.trim().parse::<f64>()?, ((1_u64 << entry_bits) * size_of::<CacheBucket>() as u64) as f64);
        let (value, empty) = (value / MEBIBYTE, empty / MEBIBYTE);
        Ok(Row { name: "memory of the entry's table", unit: "MiB", value, empty, bar: 1.1, peer: None })
    }

    /// Establishes flows to the local backend: a SYN, a response, and one more packet.
    fn connect(&mut self, flows: u32) -> Result<()> {
        let turns = flows / REPEAT + 1;
        for (headers, program, kind) in [
            ((|| to_vip(81, TCP, SYN)) as fn() -> _, "bench_uplink", Measured::Uplink),
            (answer, "bench_tc_veth", Measured::Veth),
            (|| to_vip(81, TCP, ACK), "bench_uplink", Measured::Uplink),
        ] {
            self.plan(&Case { headers, flows, ..PLAIN }, false)?;
            self.time(program, kind, turns)?;
        }
        Ok(())
    }

    fn plan(&mut self, case: &Case, pair: bool) -> Result<()> {
        let mut headers = [0; 120];
        headers[..116].copy_from_slice(&(case.headers)());
        let plan = Plan { flows: case.flows - 1, moves: case.moves, pair: pair.into(), pad: 0, headers };
        Ok(self.array("bench_plan")?.set(0, plan, 0)?)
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

fn print(rows: &[Row]) {
    println!("{:<44} {:>8} {:>8} {:>8} {:>7} {:>7} {:>7}", "packet", "ns, MiB", "empty", "net", "ratio", "bar", "peer");
    for row in rows {
        let peer = row.peer.map_or("-".to_owned(), |(_, ratio)| format!("{ratio:.1}"));
        let missed = if row.holds() { "" } else { "  missed" };
        let (value, empty, ratio, bar) = (row.value, row.empty, row.ratio(), row.bar);
        let net = value - empty;
        println!("{:<44} {value:>8.1} {empty:>8.1} {net:>8.1} {ratio:>7.1} {bar:>7.1} {peer:>7}{missed}", row.name);
    }
}

fn write(rows: &[Row]) -> Result<()> {
    let rows: Vec<_> = rows
        .iter()
        .map(|row| {
            serde_json::json!({
                "name": row.name, "value": row.value, "unit": row.unit,
                "baseline": { "name": if row.unit == "ns" { "empty program, same run" } else { "configured" }, "value": row.empty },
                "ratio": row.ratio(),
                "bar": { "ratio_max": row.bar },
                "peer": row.peer.map(|(name, ratio)| serde_json::json!({ "name": name, "ratio": ratio })),
                "holds": row.holds(),
            })
        })
        .collect();
    fs::create_dir_all(Path::new(REPORT).parent().ok_or("no directory for the report")?)?;
    fs::write(REPORT, serde_json::to_vec_pretty(&rows)?)?;
    println!("written: target/bench/datapath.json");
    Ok(())
}
