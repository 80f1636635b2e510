//! Hosts of the lab whose AWS clients reach only the mocks.

use super::tools::{self, fixture};
use crate::build::root;
use anyhow::{Context, Result, bail};
use netns::host::Host;
use netns::{Lab, Machine, Process, wait_for};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Where moto listens in its namespace, and where every host reaches it on its own loopback interface.
pub const MOTO: &str = "127.0.0.1:5000";
/// Where an instance finds the mocks of the metadata service and of Auto Scaling.
pub const METADATA: &str = "127.0.0.1:1338";

/// For any one script. Generous, for loaded machines.
pub const TIME_LIMIT: Duration = Duration::from_secs(900);

pub fn work_dir() -> PathBuf {
    root().join("target/aws/work")
}

/// `role` names meshctl's data directory.
pub fn new<'a>(lab: &'a Lab, name: &str, role: Option<&str>) -> Result<Host<'a>> {
    let mut host = Host::new(lab, name, role, &work_dir().join("hosts").join(name))?;
    let stand_ins = text(&fixture("stand-ins"));
    let conda = text(&tools::conda().join("bin"));
    host.set("PATH", &format!("{stand_ins}:{conda}:{}", Host::default_path()));
    host.set("LAB_AWS_CLI", &text(&tools::python().join("bin/aws")));
    host.set("AWS_ENDPOINT_URL", &format!("http://{MOTO}"));
    host.set("AWS_EC2_METADATA_SERVICE_ENDPOINT", &format!("http://{METADATA}"));
    Ok(host)
}

pub fn listen(host: &Host<'_>, address: &'static str) -> Result<TcpListener> {
    let bound = host.machine.enter(move || TcpListener::bind(address))?.join().ok().flatten();
    bound.context("a thread panicked")?.with_context(|| format!("failed to bind {address}"))
}

/// Relays connections from an address of the host to moto, until the program ends.
pub fn relay_to(host: &Host<'_>, moto: &Machine, address: &'static str) -> Result<()> {
    let listener = listen(host, address)?;
    moto.enter(move || {
        for client in listener.incoming().flatten() {
            if let Err(error) = relay(client) {
                eprintln!("failed to relay a connection to moto: {error}");
            }
        }
    })?;
    Ok(())
}

/// Waits for a script's end, and returns its output.
pub fn finish(process: &mut Process) -> Result<String> {
    let name = process.name().to_owned();
    let status = wait_for(&name, TIME_LIMIT, || process.ended());
    let log = process.log();
    if status.as_ref().is_ok_and(|status| status.success()) {
        return Ok(log);
    }
    let lines: Vec<&str> = log.lines().collect();
    let tail = lines[lines.len().saturating_sub(40)..].join("\n");
    bail!("{name} failed ({}); its output ends with:\n{tail}", status.map_or("timeout".to_owned(), |s| s.to_string()))
}

pub fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn relay(client: TcpStream) -> std::io::Result<()> {
    let server = TcpStream::connect(MOTO)?;
    for (mut from, mut to) in [(client.try_clone()?, server.try_clone()?), (server, client)] {
        // An error ends this direction as the end of the stream does.
        std::thread::spawn(move || {
            std::io::copy(&mut from, &mut to).ok();
            to.shutdown(Shutdown::Write).ok();
        });
    }
    Ok(())
}
