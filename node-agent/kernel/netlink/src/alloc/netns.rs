//! Network namespaces that are kept by bind mounts. A thread cannot reliably return from another
//! namespace, so each visit uses a new one.

use crate::Mac;
use crate::error::Error;
use nix::mount::{MntFlags, MsFlags};
use nix::sched::CloneFlags;
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;

/// Creates a namespace, unless the file already refers to one.
pub(crate) fn create(path: &Path) -> Result<(), Error> {
    if is_namespace(path) {
        return Ok(());
    }
    let created = create_file(path).and_then(|()| {
        let path = path.to_owned();
        on_thread(move || {
            nix::sched::unshare(CloneFlags::CLONE_NEWNET)?;
            let own = Path::new("/proc/thread-self/ns/net");
            Ok(nix::mount::mount(Some(own), &path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
        })
    });
    created.map_err(|source| Error::CreateNamespace { path: path.to_owned(), source })
}

/// Mounts a namespace again that lives on in its processes. It is recognized by its address, and by the MAC address of its
/// gateway. Does nothing if no process has it.
pub(crate) fn mount_again(path: &Path, address: Ipv4Addr, gateway_mac: Mac) -> Result<(), Error> {
    let mac = gateway_mac.map(|byte| format!("{byte:02x}")).join(":");
    let mut seen = BTreeSet::new();
    let mut processes = fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path());
    let Some(process) = processes.find(|process| {
        let has = |file: &str, word: &str| {
            fs::read_to_string(process.join(file)).is_ok_and(|text| text.split_whitespace().any(|found| found == word))
        };
        fs::read_link(process.join("ns/net")).is_ok_and(|namespace| seen.insert(namespace))
            && has("net/arp", &mac)
            && has("net/fib_trie", &address.to_string())
    }) else {
        return Ok(());
    };
    let mounted = create_file(path).and_then(|()| {
        Ok(nix::mount::mount(Some(&process.join("ns/net")), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
    });
    mounted.map_err(|source| Error::CreateNamespace { path: path.to_owned(), source })
}

/// Unmounts and deletes the file, if it exists. The namespace itself disappears with its last process.
pub(crate) fn remove(path: &Path) -> Result<(), Error> {
    let failed = |source| Error::RemoveNamespace { path: path.to_owned(), source };
    while is_namespace(path) {
        nix::mount::umount2(path, MntFlags::MNT_DETACH).map_err(|errno| failed(errno.into()))?;
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(error)),
        _ => Ok(()),
    }
}

/// Whether the path is a mounted namespace, and not just a file left by a crash.
pub fn is_namespace(path: &Path) -> bool {
    nix::sys::statfs::statfs(path).is_ok_and(|stat| stat.filesystem_type() == nix::sys::statfs::NSFS_MAGIC)
}

/// Runs the closure on a new thread inside the namespace, with its own runtime.
pub(crate) fn run_in<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&tokio::runtime::Runtime) -> T + Send + 'static,
) -> Result<T, Error> {
    let failed = |source| Error::EnterNamespace { path: path.to_owned(), source };
    let file = File::open(path).map_err(failed)?;
    let enter = move || {
        nix::sched::setns(file, CloneFlags::CLONE_NEWNET)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(work(&runtime))
    };
    on_thread(enter).map_err(failed)
}

fn create_file(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    OpenOptions::new().create(true).append(true).open(path).map(drop)
}

fn on_thread<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    let thread = std::thread::Builder::new().name("netns".to_owned()).spawn(work)?;
    thread.join().unwrap_or_else(|_| Err(io::Error::other("the namespace thread panicked")))
}
