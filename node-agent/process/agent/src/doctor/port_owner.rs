//! Finds out whether a TCP port is held by another program than meshctl.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The state of a listening socket in /proc/net/tcp.
const LISTEN: &str = "0A";

/// Whether processes listen on the port, and none of them is ours. `false` also if that cannot be seen.
pub fn is_foreign(port: u16) -> bool {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|table| fs::read_to_string(table).unwrap_or_default());
    let sockets: BTreeSet<PathBuf> = tables.iter().flat_map(|table| listening_sockets(table, port)).collect();
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path());
    let holders: Vec<PathBuf> = processes.filter(|process| holds_any(process, &sockets)).collect();
    !holders.is_empty() && !holders.iter().any(|process| is_meshctl(process))
}

/// The sockets as the links in /proc/PID/fd name them.
fn listening_sockets(table: &str, port: u16) -> impl Iterator<Item = PathBuf> {
    let suffix = format!(":{port:04X}");
    table.lines().filter_map(move |line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, _, LISTEN, _, _, _, _, _, inode, ..] if local.ends_with(&suffix) => {
            Some(PathBuf::from(format!("socket:[{inode}]")))
        }
        _ => None,
    })
}

fn holds_any(process: &Path, sockets: &BTreeSet<PathBuf>) -> bool {
    let mut files = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    files.any(|file| fs::read_link(file.path()).is_ok_and(|target| sockets.contains(&target)))
}

/// Compares the names of the executables, because a daemon may still run the binary of before an upgrade.
fn is_meshctl(process: &Path) -> bool {
    let name_of = |process: &Path| {
        let executable = fs::read_link(process.join("exe")).ok()?;
        Some(executable.file_name()?.to_str()?.trim_end_matches(" (deleted)").to_owned())
    };
    name_of(process).is_none_or(|name| name.contains("meshctl") || Some(name) == name_of(Path::new("/proc/self")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;
    use std::os::fd::OwnedFd;
    use std::process::Command;

    #[test]
    fn a_port_is_foreign_once_only_another_program_holds_it() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert!(!is_foreign(port));

        let mut other = Command::new("sleep").arg("60").stdin(OwnedFd::from(listener)).spawn().unwrap();
        let is_foreign_now = is_foreign(port);
        other.kill().unwrap();
        other.wait().unwrap();
        assert!(is_foreign_now);
    }
}
