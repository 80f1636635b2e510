//! A steady load of DNS questions to a node, with the number of those that were not answered.

use crate::background::Background;
use crate::machine::Machine;
use anyhow::{Context, Result, ensure};
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const PORT: u16 = 8600;
const PAUSE: Duration = Duration::from_millis(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Length of a DNS header (RFC 1035, section 4.1.1).
const HEADER: usize = 12;

/// Questions that are asked until this is dropped or checked.
pub struct DnsLoad(Background<Counts>);

#[derive(Default)]
struct Counts {
    sent: u64,
    unanswered: u64,
}

impl DnsLoad {
    /// Asks the node for the address of `name` again and again, each time from a new port.
    pub fn start(node: &Machine, name: &str) -> Result<DnsLoad> {
        let question = query(name);
        Background::start(node, move |stop: &AtomicBool| {
            let mut counts = Counts::default();
            while !stop.load(Ordering::Relaxed) {
                counts.sent += 1;
                counts.unanswered += u64::from(!is_answered(&question)?);
                std::thread::sleep(PAUSE);
            }
            Ok(counts)
        })
        .map(DnsLoad)
    }

    /// Stops asking. An error says how many questions had no answer.
    pub fn check(self) -> Result<String> {
        let Counts { sent, unanswered } = self.0.finish()?;
        ensure!(unanswered == 0, "{unanswered} of {sent} DNS questions were not answered");
        Ok(format!("{sent} DNS questions, all answered"))
    }
}

/// Whether the node in whose namespace this thread runs has an address for the name.
pub fn has_address(name: &str) -> Result<bool> {
    is_answered(&query(name))
}

/// The last address in the node's answer, whose order is random.
pub fn some_address(name: &str) -> Result<Ipv4Addr> {
    let answer = ask(&query(name))?.context("DNS has no address")?;
    Ok((*answer.last_chunk::<4>().context("the answer is too short")?).into())
}

/// A query for A records (RFC 1035, section 4.1).
fn query(name: &str) -> Vec<u8> {
    let header = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    let labels = name.split('.').flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat());
    header.into_iter().chain(labels).chain([0, 0, 1, 0, 1]).collect()
}

fn is_answered(question: &[u8]) -> Result<bool> {
    Ok(ask(question)?.is_some())
}

/// The answer, if it has a record and no error.
fn ask(question: &[u8]) -> Result<Option<Vec<u8>>> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.connect((Ipv4Addr::LOCALHOST, PORT))?;
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    let mut answer = [0; 512];
    let received = socket.send(question).and_then(|_| socket.recv(&mut answer));
    let length = received.ok().filter(|length| *length > HEADER && answer[3] & 0xf == 0 && answer[7] > 0);
    Ok(length.map(|length| answer[..length].to_vec()))
}
