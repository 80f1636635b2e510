//! Asks a nameserver for a name's addresses, as a check. It blocks, so a thread can do it in any network namespace.

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(3);

/// The IPv4 addresses, or else the IPv6 ones. Empty if the name does not exist.
pub fn lookup(server: SocketAddr, name: &str) -> io::Result<Vec<IpAddr>> {
    let name = Name::from_ascii(name).map_err(io::Error::other)?;
    let any = if server.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.connect(server)?;
    for kind in [RecordType::A, RecordType::AAAA] {
        let mut query = Message::query();
        query.metadata.recursion_desired = true;
        query.queries.push(Query::query(name.clone(), kind));
        socket.send(&query.to_vec().map_err(io::Error::other)?)?;

        let mut buffer = [0; 4096];
        let length = match socket.recv(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(io::ErrorKind::TimedOut.into()),
            received => received?,
        };
        let response = Message::from_vec(&buffer[..length]).map_err(io::Error::other)?;
        let addresses: Vec<IpAddr> = response.answers.iter().filter_map(|record| record.data.ip_addr()).collect();
        match response.metadata.response_code {
            ResponseCode::NoError if addresses.is_empty() => {}
            ResponseCode::NoError | ResponseCode::NXDomain => return Ok(addresses),
            other => return Err(io::Error::other(other.to_string().to_lowercase())),
        }
    }
    Ok(Vec::new())
}
