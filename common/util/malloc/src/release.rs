//! Returns memory that the process no longer needs to the kernel.

use nix::libc;
use std::fs;
use std::ops::Range;

/// Returns memory to the kernel after a burst of work: unused heap pages that the allocator keeps, and
/// the program's own code pages. The kernel loads code again from the page cache when needed.
pub fn release_memory() {
    // SAFETY: it may be called at any time and by any thread.
    unsafe { libc::malloc_trim(0) };
    for part in unwritten_parts(
        &fs::read_to_string("/proc/self/maps").unwrap_or_default(),
        release_memory as *const () as usize,
    ) {
        // SAFETY: this is a read-only mapping of the executable, so its pages can be loaded again.
        unsafe { libc::madvise(std::ptr::with_exposed_provenance_mut(part.start), part.len(), libc::MADV_DONTNEED) };
    }
}

/// Mappings of the executable that are never written: the code, which contains the address `here`, and
/// the constants before it. The sections after the code were modified by the loader.
fn unwritten_parts(maps: &str, here: usize) -> Vec<Range<usize>> {
    let mapped = |line: &str| {
        let [range, permissions, offset, device, inode] =
            *line.split_ascii_whitespace().take(5).collect::<Vec<_>>().first_chunk()?;
        let (start, end) = range.split_once('-')?;
        let [start, end] = [start, end].map(|at| usize::from_str_radix(at, 16));
        let is_unwritten = permissions == "r-xp" || permissions == "r--p" && offset.bytes().all(|digit| digit == b'0');
        Some((start.ok()?..end.ok()?, is_unwritten, format!("{device} {inode}")))
    };
    let mapped: Vec<_> = maps.lines().filter_map(mapped).collect();
    let Some((.., program)) = mapped.iter().find(|(range, ..)| range.contains(&here)) else { return Vec::new() };
    mapped
        .iter()
        .filter(|(_, unwritten, file)| *unwritten && file == program)
        .map(|(range, ..)| range.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_read_only_mappings_of_the_executable_are_released() {
        let maps = "\
7f0000000000-7f0000100000 r--p 00000000 fe:00 7 /usr/bin/meshctl
7f0000100000-7f0000300000 r-xp 00100000 fe:00 7 /usr/bin/meshctl
7f0000300000-7f0000310000 r--p 00300000 fe:00 7 /usr/bin/meshctl
7f0000310000-7f0000320000 rw-p 00310000 fe:00 7 /usr/bin/meshctl
7f0000400000-7f0000500000 r-xp 00000000 fe:00 8 /usr/lib/other.so
7f0000600000-7f0000700000 r-xp 00000000 00:00 0 [vdso]";
        let parts = unwritten_parts(maps, 0x7f00_0010_0010);
        assert_eq!(parts, [0x7f00_0000_0000..0x7f00_0010_0000, 0x7f00_0010_0000..0x7f00_0030_0000]);
        assert!(unwritten_parts(maps, 0).is_empty());
    }

    #[test]
    fn process_continues_after_releasing_its_pages() {
        let of_files = || {
            let status = fs::read_to_string("/proc/self/status").unwrap();
            let line = status.lines().find_map(|line| line.strip_prefix("RssFile:")).unwrap();
            line.trim().trim_end_matches(" kB").parse::<u64>().unwrap()
        };
        let before = of_files();
        release_memory();
        assert!(of_files() < before);
    }
}
