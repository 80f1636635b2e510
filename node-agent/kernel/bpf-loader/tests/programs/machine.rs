//! Interprets XDP programs instruction by instruction and counts the steps. Unlike the execution time,
//! this is the same on every machine.
#![expect(unsafe_code, reason = "programs read and write by address")]

use std::collections::{BTreeMap, HashMap};

use abi::programs::XDP_TAIL_CALLS;
use aya::Pod;
use aya_obj::{Map, Object, generated::bpf_insn};

/// Space before a frame, as drivers reserve it.
const HEADROOM: usize = 256;
/// The constant time: nothing ages between two packets.
const JIFFIES: u64 = 1 << 32;

/// The cost of processing a packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    pub steps: u32,
    /// Map lookups.
    pub lookups: u32,
    /// Calls of other kernel functions, except trivial ones.
    pub helpers: u32,
    /// Calls of the program's own functions, including `memset` and similar ones.
    pub calls: u32,
    pub handed_on: u32,
}

pub struct Machine {
    programs: HashMap<String, Vec<bpf_insn>>,
    maps: Vec<(String, Map)>,
    /// Map entries by map and key.
    entries: BTreeMap<(usize, Vec<u8>), Box<[u64]>>,
}

struct Frame {
    next: usize,
    saved: [u64; 5],
}

/// `struct xdp_md`, but its fields contain complete addresses here.
struct Context {
    bytes: Vec<u8>,
    start: usize,
}

impl Machine {
    pub fn new(object: &[u8]) -> Self {
        let mut object = Object::parse(object).unwrap();
        let maps: Vec<_> = object.maps.drain().collect();
        let text = object.functions.keys().map(|(section, _)| *section).collect();
        object.relocate_maps(maps.iter().enumerate().map(|(n, (name, map))| (&**name, n as i32, map)), &text).unwrap();
        object.relocate_calls(&text).unwrap();
        let code = |program: &aya_obj::Program| object.functions[&program.function_key()].instructions.clone();
        let programs = object.programs.iter().map(|(name, program)| (name.clone(), code(program))).collect();
        Self { programs, maps, entries: BTreeMap::new() }
    }

    pub fn set<V: Pod>(&mut self, map: &str, key: u32, value: V) {
        let map = self.maps.iter().position(|(name, _)| name == map).unwrap();
        let place = self.entry(map, &key.to_ne_bytes()).unwrap();
        assert!(size_of::<V>() <= place.len() * 8);
        // SAFETY: the place is long enough, and aligned as any value of a map.
        unsafe { place.as_mut_ptr().cast::<V>().write(value) };
    }

    pub fn get<V: Pod>(&mut self, map: &str, key: u32) -> V {
        let map = self.maps.iter().position(|(name, _)| name == map).unwrap();
        let place = self.entry(map, &key.to_ne_bytes()).unwrap();
        // SAFETY: as above; every bit pattern is a value.
        unsafe { place.as_ptr().cast::<V>().read() }
    }

    /// Finds a map entry; in arrays, all entries exist.
    fn entry(&mut self, map: usize, key: &[u8]) -> Option<&mut Box<[u64]>> {
        const ARRAYS: [u32; 2] = [2, 6];
        let definition = &self.maps[map].1;
        let index = key.first_chunk().map_or(u32::MAX, |key| u32::from_ne_bytes(*key));
        let words = (definition.value_size() as usize).div_ceil(8);
        if ARRAYS.contains(&definition.map_type()) && index < definition.max_entries() {
            return Some(self.entries.entry((map, key.to_vec())).or_insert_with(|| vec![0; words].into()));
        }
        self.entries.get_mut(&(map, key.to_vec()))
    }

    /// Runs a program. Returns the verdict, the modified frame, and the cost.
    pub fn run(&mut self, program: &str, frame: &[u8]) -> (u32, Vec<u8>, Cost) {
        let mut context = Context { bytes: [&[0; HEADROOM], frame].concat(), start: HEADROOM };
        let mut cost = Cost::default();
        let mut stack = vec![0_u64; 64 * 8];
        let mut r = [0_u64; 11];
        let mut frames = Vec::<Frame>::new();
        let mut code = self.programs[program].clone();
        let mut next = 0;
        let here = &raw const context as u64;
        (r[1], r[10]) = (here, stack.as_mut_ptr_range().end as u64);
        loop {
            let i = code[next];
            let dst = i.dst_reg() as usize;
            let src = i.src_reg() as usize;
            let operand = if i.code & 8 == 0 { i64::from(i.imm) as u64 } else { r[src] };
            let jump = |next: usize| next.wrapping_add_signed(i.off as isize);
            (next, cost.steps) = (next + 1, cost.steps + 1);
            match i.code & 7 {
                0 => {
                    let upper = u64::from(code[next].imm.cast_unsigned()) << 32;
                    // The address of a value, or the number of a map.
                    r[dst] = match src {
                        0 => u64::from(i.imm.cast_unsigned()) | upper,
                        1 => i.imm as u64,
                        _ => self.maps[i.imm as usize].1.data().as_ptr() as u64 + (upper >> 32),
                    };
                    next += 1;
                }
                1 if r[src] == here => r[dst] = context.field(i.off),
                1 => r[dst] = load(r[src].wrapping_add_signed(i.off.into()), i.code),
                2 => store(r[dst].wrapping_add_signed(i.off.into()), i.code, i64::from(i.imm) as u64),
                3 if i.code & 0xe0 == 0xc0 => exchange(&mut r, dst, src, &i),
                3 => store(r[dst].wrapping_add_signed(i.off.into()), i.code, r[src]),
                4 if i.code >> 4 == 0xd => r[dst] = in_order(i.code & 8 != 0, i.imm, r[dst]),
                4 => r[dst] = calculate_short(&i, r[dst] as u32, operand as u32),
                7 => r[dst] = calculate(i.code >> 4, r[dst], operand),
                6 if compares(i.code >> 4, extend(r[dst]), extend(operand)) => next = jump(next),
                6 => {}
                _ => match i.code >> 4 {
                    8 if src == 1 => {
                        cost.calls += 1;
                        frames.push(Frame { next, saved: [r[6], r[7], r[8], r[9], r[10]] });
                        r[10] -= 512;
                        next = next.wrapping_add_signed(i.imm as isize);
                    }
                    8 if i.imm == 12 => {
                        let name = XDP_TAIL_CALLS.iter().find(|(index, _)| *index == r[3] as u32).unwrap().1;
                        (code, next, r[1]) = (self.programs[name].clone(), 0, here);
                        cost.handed_on += 1;
                    }
                    8 => r[0] = self.help(i.imm, &r, &mut context, &mut cost),
                    9 => match frames.pop() {
                        Some(frame) => {
                            next = frame.next;
                            r[6..].copy_from_slice(&frame.saved);
                        }
                        None => return (r[0] as u32, context.bytes.split_off(context.start), cost),
                    },
                    op if compares(op, r[dst], operand) => next = jump(next),
                    _ => {}
                },
            }
        }
    }

    fn help(&mut self, helper: i32, r: &[u64; 11], context: &mut Context, cost: &mut Cost) -> u64 {
        const LOOKUP: i32 = 1;
        const REDIRECT: i32 = 23;
        const ADJUST_HEAD: i32 = 44;
        const JIFFIES64: i32 = 118;
        match helper {
            LOOKUP => {
                cost.lookups += 1;
                let map = r[1] as usize;
                let key_size = self.maps[map].1.key_size() as usize;
                // SAFETY: the kernel's verifier has seen that a key is there.
                let key = unsafe { std::slice::from_raw_parts(r[2] as *const u8, key_size) };
                return self.entry(map, key).map_or(0, |value| value.as_mut_ptr() as u64);
            }
            JIFFIES64 => return JIFFIES,
            _ => cost.helpers += 1,
        }
        match helper {
            ADJUST_HEAD => {
                context.start = context.start.wrapping_add_signed((r[2] as u32).cast_signed() as isize);
                0
            }
            REDIRECT => 4,
            _ => unreachable!("nothing that a packet often needs: helper {helper}"),
        }
    }
}

impl Context {
    fn field(&self, at: i16) -> u64 {
        let bytes = self.bytes.as_ptr_range();
        match at {
            0 => bytes.start as u64 + self.start as u64,
            4 => bytes.end as u64,
            _ => 1, // the interface
        }
    }
}

fn load(at: u64, size: u8) -> u64 {
    // SAFETY: the kernel's verifier has seen what the program reads.
    unsafe {
        match size & 0x18 {
            0 => (at as *const u32).read_unaligned().into(),
            8 => (at as *const u16).read_unaligned().into(),
            0x10 => (at as *const u8).read().into(),
            _ => (at as *const u64).read_unaligned(),
        }
    }
}

fn store(at: u64, size: u8, value: u64) {
    // SAFETY: as in `load`, of what it writes.
    unsafe {
        match size & 0x18 {
            0 => (at as *mut u32).write_unaligned(value as u32),
            8 => (at as *mut u16).write_unaligned(value as u16),
            0x10 => (at as *mut u8).write(value as u8),
            _ => (at as *mut u64).write_unaligned(value),
        }
    }
}

fn exchange(r: &mut [u64; 11], dst: usize, src: usize, i: &bpf_insn) {
    const COMPARE: i32 = 0xf1;
    assert_eq!(i.imm, COMPARE, "the only atomic instruction in use");
    let at = r[dst].wrapping_add_signed(i.off.into());
    let held = load(at, i.code);
    if held == r[0] {
        store(at, i.code, r[src]);
    }
    r[0] = held;
}

/// The lowest bits, in network or host byte order.
fn in_order(network: bool, bits: i32, value: u64) -> u64 {
    match (bits, network) {
        (16, true) => (value as u16).swap_bytes().into(),
        (32, true) => (value as u32).swap_bytes().into(),
        (_, true) => value.swap_bytes(),
        (16, false) => (value as u16).into(),
        (32, false) => (value as u32).into(),
        (_, false) => value,
    }
}

fn calculate_short(i: &bpf_insn, a: u32, b: u32) -> u64 {
    match i.code >> 4 {
        0xc => u64::from((a.cast_signed() >> (b & 31)).cast_unsigned()),
        7 => u64::from(a >> (b & 31)),
        6 => u64::from(a << (b & 31)),
        op => u64::from(calculate(op, a.into(), b.into()) as u32),
    }
}

fn calculate(op: u8, a: u64, b: u64) -> u64 {
    match op {
        0 => a.wrapping_add(b),
        1 => a.wrapping_sub(b),
        2 => a.wrapping_mul(b),
        3 => a.checked_div(b).unwrap_or(0),
        4 => a | b,
        5 => a & b,
        6 => a << (b & 63),
        7 => a >> (b & 63),
        8 => a.wrapping_neg(),
        9 => a.checked_rem(b).unwrap_or(a),
        0xa => a ^ b,
        0xb => b,
        _ => (a.cast_signed() >> (b & 63)).cast_unsigned(),
    }
}

fn extend(short: u64) -> u64 {
    i64::from((short as u32).cast_signed()).cast_unsigned()
}

fn compares(op: u8, a: u64, b: u64) -> bool {
    let signed_a = a.cast_signed();
    let signed_b = b.cast_signed();
    match op {
        0 => true,
        1 => a == b,
        2 => a > b,
        3 => a >= b,
        4 => a & b != 0,
        5 => a != b,
        6 => signed_a > signed_b,
        7 => signed_a >= signed_b,
        0xa => a < b,
        0xb => a <= b,
        0xc => signed_a < signed_b,
        _ => signed_a <= signed_b,
    }
}
