//! No program may reload a register from a stack slot that it has not written.
//!
//! The compiler does that with the payload of a `None`, whose value does not matter. Recent verifiers allow it, so the
//! other tests pass, but older ones reject the program. This check needs no kernel. It also follows paths that cannot
//! be taken, so it is stricter than a verifier.

use aya_obj::{Object, generated::bpf_insn};
use std::fs;

const FRAME_POINTER: u8 = 10;
const STACK_BYTES: i16 = 512;

// Opcodes, from RFC 9669.
const CLASS_MASK: u8 = 0x07;
const CLASS_LOAD: u8 = 0x01;
const STORE_CLASSES: [u8; 2] = [0x02, 0x03];
const JUMP_CLASSES: [u8; 2] = [0x05, 0x06];
const DOUBLE_WORD: u8 = 0x18;
const GOTO: u8 = 0x05;
const ADD_CONSTANT: u8 = 0x07;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;
const MOVE: u8 = 0xbf;

/// A bit for each four bytes of the stack, which is the size of the smallest spill.
type Words = u128;

#[test]
fn programs_reload_only_what_they_have_spilled() {
    let mut checked = 0;
    let mut faults = Vec::new();
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/objects")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "o") {
            continue;
        }
        for function in Object::parse(&fs::read(&path).unwrap()).unwrap().functions.values() {
            checked += 1;
            let reloads = unwritten_reloads(&function.instructions);
            if !reloads.is_empty() {
                faults.push(format!("{}: {}, instructions {reloads:?}", path.display(), function.name));
            }
        }
    }
    assert!(checked > 0, "found no programs");
    assert!(faults.is_empty(), "`llvm-objdump -dl` shows the source lines of these reloads:\n{}", faults.join("\n"));
}

/// The indices of the loads from a spill slot that some path has not written.
fn unwritten_reloads(code: &[bpf_insn]) -> Vec<usize> {
    let variables_start = lowest_address_taken(code);
    let written = written_on_all_paths(code);
    let is_fault = |&index: &usize| {
        let instruction = &code[index];
        instruction.code & CLASS_MASK == CLASS_LOAD
            && instruction.src_reg() == FRAME_POINTER
            && i32::from(instruction.off) < variables_start
            && accessed_words(instruction) & !written[index] != 0
    };
    (0..code.len()).filter(is_fault).collect()
}

/// Helpers write variables through pointers, which this check does not follow. The spill slots lie below all of those.
fn lowest_address_taken(code: &[bpf_insn]) -> i32 {
    let mut lowest = 0;
    for (index, copy) in code.iter().enumerate() {
        if copy.code == MOVE && copy.src_reg() == FRAME_POINTER {
            let addition =
                code[index..].iter().find(|next| next.code == ADD_CONSTANT && next.dst_reg() == copy.dst_reg());
            lowest = lowest.min(addition.map_or(0, |addition| addition.imm));
        }
    }
    lowest
}

/// For each instruction, the words that every path to it has written.
fn written_on_all_paths(code: &[bpf_insn]) -> Vec<Words> {
    let mut written = vec![Words::MAX; code.len()];
    let mut pending = vec![(0, 0)];
    while let Some((index, on_this_path)) = pending.pop() {
        // Go on only if this path lacks a word that the earlier ones had.
        if written.get(index).is_none_or(|so_far| so_far & !on_this_path == 0) {
            continue;
        }
        written[index] &= on_this_path;

        let instruction = &code[index];
        let class = instruction.code & CLASS_MASK;
        let mut after = written[index];
        if STORE_CLASSES.contains(&class) && instruction.dst_reg() == FRAME_POINTER {
            after |= accessed_words(instruction);
        }
        if JUMP_CLASSES.contains(&class) && ![CALL, EXIT].contains(&instruction.code) {
            pending.push(((index + 1).checked_add_signed(instruction.off.into()).unwrap(), after));
        }
        if ![GOTO, EXIT].contains(&instruction.code) {
            pending.push((index + 1, after));
        }
    }
    written
}

fn accessed_words(instruction: &bpf_insn) -> Words {
    let words = if instruction.code & DOUBLE_WORD == DOUBLE_WORD { 0b11 } else { 0b1 };
    words << ((STACK_BYTES + instruction.off) / 4)
}
