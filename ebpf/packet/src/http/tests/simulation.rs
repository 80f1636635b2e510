//! Plays random legal HTTP/1.1 over a simulated TCP connection, through the hooks, and checks what both ends receive.
//! The tests of `bpf-loader` include this file, to run it against the loaded programs.
//!
//! ```text
//! client ── loss, reordering ──> hook ──> instance
//! client <── loss, reordering ── hook <── instance
//! ```

use std::ops::Range;
use std::{format, string::String, vec::Vec};

const DATE: &str = "Date: Sun, 06 Nov 1994 08:49:37 GMT";
const KEEP_ALIVE: &str = "Connection: keep-alive";
/// What bodies are made of.
const DECOYS: [&str; 7] = [
    "HTTP/1.1 200 OK\r\nDate: Sun, 06 Nov 1994 08:49:37 GMT\r\nContent-Length: 2\r\n\r\nok",
    "HTTP/1.1 204 No Content\r\nConnection: keep-alive\r\n\r\n",
    "GET / HTTP/1.1\r\nHost: a\r\n\r\n",
    "HEAD / HTTP/1.1\r\n\r\n",
    "0\r\n\r\n",
    "\r\n",
    "\0\u{7f}x",
];
const SEGMENT_MAX: usize = 3000;

/// The programs, or their logic. The functions for segments return the payload that is passed on.
pub trait Hooks {
    fn handshake(&mut self, client_seq: u32, instance_seq: u32);
    fn set_closing(&mut self, is_closing: bool);
    fn client_sends(&mut self, seq: u32, ack: u32, payload: &[u8]) -> Option<Vec<u8>>;
    fn instance_sends(&mut self, seq: u32, ack: u32, payload: &[u8]) -> Option<Vec<u8>>;
}

struct Random(u64);

impl Random {
    /// SplitMix64.
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ mixed >> 31) % bound as u64) as usize
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }
}

/// The bytes of one direction.
#[derive(Default)]
struct Flow {
    bytes: Vec<u8>,
    /// The end of each write, and how much of the other direction its sender must have received before.
    writes: Vec<(usize, usize)>,
    first_seq: u32,
    sent: usize,
    received: Vec<Option<u8>>,
    /// Position, acknowledged position and payload.
    in_flight: Vec<(usize, usize, Vec<u8>)>,
}

impl Flow {
    fn write(&mut self, text: &str, after: usize) -> Range<usize> {
        let start = self.bytes.len();
        self.bytes.extend(text.as_bytes());
        self.received.resize(self.bytes.len(), None);
        self.writes.push((self.bytes.len(), after));
        start..self.bytes.len()
    }

    /// The bytes that have arrived without a gap.
    fn delivered(&self) -> usize {
        self.received.iter().position(Option::is_none).unwrap_or(self.bytes.len())
    }

    /// The ends of the writes that are due and not yet sent.
    fn due(&self, other_delivered: usize) -> impl Iterator<Item = usize> {
        let due = self.writes.iter().take_while(move |(_, after)| *after <= other_delivered);
        due.map(|(end, _)| *end).filter(|end| *end > self.sent)
    }

    fn receive(&mut self, at: usize, payload: &[u8]) {
        for (slot, byte) in self.received[at..].iter_mut().zip(payload) {
            assert_eq!(*slot.get_or_insert(*byte), *byte, "a retransmission differs");
        }
    }

    fn seq(&self, position: usize) -> u32 {
        self.first_seq.wrapping_add(position as u32)
    }
}

/// Positions of a request and its final response.
struct Exchange {
    request: Range<usize>,
    head: Range<usize>,
    response_end: usize,
    /// Whether the head has something to overwrite.
    is_movable: bool,
}

struct Simulation<'a, H> {
    hooks: &'a mut H,
    random: Random,
    /// No pipelining, duplex or upgrade, and each write arrives in order, in as few segments as possible.
    is_ordinary: bool,
    is_lossy: bool,
    segment_max: usize,
    requests: Flow,
    responses: Flow,
    exchanges: Vec<Exchange>,
}

/// Runs one connection, and panics if the hooks do harm or fail to move an ordinary connection. Returns whether they
/// have moved it.
pub fn check(seed: u64, hooks: &mut impl Hooks) -> bool {
    let mut random = Random(seed);
    let is_ordinary = random.one_in(4);
    let mut simulation = Simulation {
        hooks,
        is_ordinary,
        is_lossy: !is_ordinary && random.one_in(2),
        segment_max: if is_ordinary { SEGMENT_MAX } else { [7, 60, 300, SEGMENT_MAX][random.below(4)] },
        // Close to the end of the sequence space, so that both directions wrap around.
        requests: Flow { first_seq: u32::MAX - random.below(2000) as u32, ..Flow::default() },
        responses: Flow { first_seq: u32::MAX - random.below(2000) as u32, ..Flow::default() },
        exchanges: Vec::new(),
        random,
    };
    simulation.write_script();
    let first_to_close = simulation.random.below(simulation.exchanges.len());
    simulation.play(first_to_close);
    let moved = simulation.verify(seed);
    if is_ordinary {
        let mut candidates = first_to_close..simulation.exchanges.len();
        assert_eq!(moved, candidates.find(|index| simulation.exchanges[*index].is_movable), "seed {seed}");
    }
    moved.is_some()
}

impl<H: Hooks> Simulation<'_, H> {
    fn write_script(&mut self) {
        if self.random.one_in(8) {
            self.requests.write("PROXY TCP4 192.0.2.1 198.51.100.1 56324 80\r\n", 0);
        }
        for _ in 0..=self.random.below(6) {
            self.write_exchange();
        }
        if !self.is_ordinary && self.random.one_in(4) {
            self.write_tunnel();
        }
    }

    fn write_exchange(&mut self) {
        let is_pipelined = !self.is_ordinary && self.random.one_in(3);
        let is_duplex = !self.is_ordinary && self.random.one_in(4);
        let after = if is_pipelined { 0 } else { self.responses.bytes.len() };

        // The request.
        if !self.is_ordinary && self.random.one_in(8) {
            self.requests.write("\r\n", after);
        }
        let method = ["GET", "HEAD", "POST", "PUT"][self.random.below(4)];
        let (framing, body) = if method.starts_with('P') { self.body() } else { Default::default() };
        let expects_continue = !body.is_empty() && self.random.one_in(4);
        let expect = if expects_continue { "Expect: 100-continue\r\n" } else { "" };
        let path = "p".repeat(self.random.below(90));
        let head = format!("{method} /{path} HTTP/1.1\r\nHost: a\r\n{}{expect}{framing}\r\n", self.padding());
        let request_head = self.requests.write(&head, after);
        if expects_continue {
            self.responses.write(&format!("HTTP/1.1 100 Continue\r\n{DATE}\r\n\r\n"), request_head.end);
        }
        for part in &body {
            let waits = expects_continue || is_duplex && self.random.one_in(2);
            self.requests.write(part, if waits { self.responses.bytes.len() } else { after });
        }
        let request = request_head.start..self.requests.bytes.len();

        // The response.
        let after = if is_duplex { request_head.end } else { request.end };
        if self.random.one_in(8) {
            self.responses.write(&format!("HTTP/1.1 103 Early Hints\r\n{KEEP_ALIVE}\r\n\r\n"), after);
        }
        let status = [200, 200, 200, 404, 204, 304][self.random.below(6)];
        let (framing, body) = if status == 204 { Default::default() } else { self.body() };
        let headers = [format!("{DATE}\r\n"), format!("{DATE}\r\n{KEEP_ALIVE}\r\n"), String::new()];
        let headers = &headers[self.random.below(headers.len())];
        let head = format!("HTTP/1.1 {status} Text\r\n{}{headers}{framing}\r\n", self.padding());
        let head = self.responses.write(&head, after);
        if method != "HEAD" && status != 304 {
            for part in &body {
                // An echo answers what it has read.
                let progress = request_head.end + self.random.below(request.end - request_head.end + 1);
                self.responses.write(part, progress);
            }
        }
        let is_movable = !headers.is_empty() || !framing.contains("chunked");
        self.exchanges.push(Exchange { request, head, response_end: self.responses.bytes.len(), is_movable });
    }

    /// A switch to another protocol, in which both ends take turns with text that looks like HTTP.
    fn write_tunnel(&mut self) {
        let [request, response] = if self.random.one_in(2) {
            ["CONNECT a:80 HTTP/1.1\r\n\r\n", "HTTP/1.1 200 OK\r\n"]
        } else {
            ["GET / HTTP/1.1\r\nUpgrade: websocket\r\n\r\n", "HTTP/1.1 101 Switching Protocols\r\n"]
        };
        self.requests.write(request, self.responses.bytes.len());
        self.responses.write(&format!("{response}{DATE}\r\n\r\n"), self.requests.bytes.len());
        for _ in 0..3 {
            self.requests.write(DECOYS[2], self.responses.bytes.len());
            self.responses.write(DECOYS[0], self.requests.bytes.len());
        }
    }

    /// The header that frames a body, and the body's writes.
    fn body(&mut self) -> (String, Vec<String>) {
        let mut parts = Vec::new();
        for _ in 0..self.random.below(5) {
            parts.push(DECOYS[self.random.below(DECOYS.len())].repeat([1, 1, 20][self.random.below(3)]));
        }
        if self.random.one_in(2) {
            let name = ["Content-Length", "content-length"][self.random.below(2)];
            return (format!("{name}: {}\r\n", parts.concat().len()), parts);
        }
        let mut chunks = Vec::new();
        for part in parts {
            chunks.push(match self.random.below(3) {
                0 => format!("{:x}\r\n", part.len()),
                1 => format!("{:04X}\r\n", part.len()),
                _ => format!("{:x};name={}\r\n", part.len(), "v".repeat(self.random.below(60))),
            });
            chunks.extend([part, "\r\n".into()]);
        }
        chunks.push(if self.random.one_in(3) { format!("0\r\n{DATE}\r\n\r\n") } else { "0\r\n\r\n".into() });
        ("Transfer-Encoding: chunked\r\n".into(), chunks)
    }

    /// A header whose value looks like other headers, at any offset.
    fn padding(&mut self) -> String {
        let bound = if self.random.one_in(8) { 2000 } else { 90 };
        let decoy = [DATE, KEEP_ALIVE, "Content-Length: 5"][self.random.below(3)];
        format!("X-Padding: {}{decoy}\r\n", "x".repeat(self.random.below(bound)))
    }

    /// Sends until nothing more gets through. The instance turns critical before this exchange's response.
    fn play(&mut self, first_to_close: usize) {
        self.hooks.set_closing(false);
        self.hooks.handshake(self.requests.first_seq.wrapping_sub(1), self.responses.first_seq.wrapping_sub(1));
        let mut is_closing = false;
        loop {
            let before =
                [self.requests.sent, self.responses.sent, self.requests.delivered(), self.responses.delivered()];
            for _ in 0..8 {
                if !is_closing && self.responses.sent >= self.exchanges[first_to_close].head.start {
                    self.hooks.set_closing(true);
                    is_closing = true;
                }
                self.act();
            }
            // Make sure that the loop does not end by chance.
            if before
                == [self.requests.sent, self.responses.sent, self.requests.delivered(), self.responses.delivered()]
            {
                self.is_lossy &= !self.random.one_in(4);
                let is_stuck = self.responses.due(self.requests.delivered()).next().is_none()
                    && self.requests.due(self.responses.delivered()).next().is_none()
                    && !self.retransmit_oldest();
                if is_stuck {
                    return;
                }
            }
        }
    }

    /// One random event in one direction.
    fn act(&mut self) {
        let is_client = self.random.one_in(2);
        let (flow, other) =
            if is_client { (&self.requests, &self.responses) } else { (&self.responses, &self.requests) };
        let due: Vec<usize> = flow.due(other.delivered()).collect();
        let end = if self.is_ordinary || self.random.one_in(2) { due.first() } else { due.last() };
        let size = if self.is_ordinary { SEGMENT_MAX } else { 1 + self.random.below(self.segment_max) };
        if self.is_lossy && flow.sent > 0 && self.random.one_in(4) {
            // A retransmission, also of what has arrived, and in other segments.
            let start = self.random.below(flow.sent).max(flow.delivered().saturating_sub(100));
            self.send(is_client, start..flow.sent.min(start + size));
        } else if let Some(end) = end {
            self.send(is_client, flow.sent..(flow.sent + size).min(*end));
        }
        while (self.is_ordinary || self.random.one_in(2)) && self.deliver(is_client) {}
    }

    /// Delivers all that is in flight, and the first missing bytes of both directions. Returns whether any were new.
    fn retransmit_oldest(&mut self) -> bool {
        let before = [self.requests.delivered(), self.responses.delivered()];
        let was_lossy = std::mem::take(&mut self.is_lossy);
        for is_client in [true, false] {
            while self.deliver(is_client) {}
            let flow = if is_client { &self.requests } else { &self.responses };
            let start = flow.delivered();
            if start < flow.sent {
                self.send(is_client, start..flow.sent.min(start + self.segment_max));
                self.deliver(is_client);
            }
        }
        self.is_lossy = was_lossy;
        before != [self.requests.delivered(), self.responses.delivered()]
    }

    fn send(&mut self, is_client: bool, range: Range<usize>) {
        let (flow, other) =
            if is_client { (&mut self.requests, &self.responses) } else { (&mut self.responses, &self.requests) };
        flow.sent = flow.sent.max(range.end);
        let payload = &flow.bytes[range.clone()];
        let payload = if is_client {
            Some(payload.to_vec())
        } else {
            self.hooks.instance_sends(flow.seq(range.start), other.seq(other.delivered()), payload)
        };
        flow.in_flight.push((range.start, other.delivered(), payload.expect("no response is dropped")));
    }

    /// Takes one segment off the wire. Returns whether there was one.
    fn deliver(&mut self, is_client: bool) -> bool {
        let (flow, other) =
            if is_client { (&mut self.requests, &self.responses) } else { (&mut self.responses, &self.requests) };
        if flow.in_flight.is_empty() {
            return false;
        }
        let is_reordered = self.is_lossy && self.random.one_in(8);
        let index = if is_reordered { self.random.below(flow.in_flight.len()) } else { 0 };
        let (at, acknowledged, payload) = flow.in_flight.remove(index);
        if self.is_lossy && self.random.one_in(12) {
            return true;
        }
        let payload = if is_client {
            self.hooks.client_sends(flow.seq(at), other.seq(acknowledged), &payload)
        } else {
            Some(payload)
        };
        flow.receive(at, &payload.unwrap_or_default());
        true
    }

    /// Checks what both ends have received. Returns the exchange whose response was rewritten.
    fn verify(&self, seed: u64) -> Option<usize> {
        let sent = &self.responses.bytes;
        let received: Vec<u8> = self.responses.received.iter().map_while(|byte| *byte).collect();
        let delivered: Vec<u8> = self.requests.received.iter().map_while(|byte| *byte).collect();
        assert!(self.requests.bytes.starts_with(&delivered), "seed {seed}: a request was changed");
        let Some(changed) = received.iter().zip(sent).position(|(received, sent)| received != sent) else {
            assert_eq!(
                [delivered.len(), received.len()],
                [self.requests.bytes.len(), sent.len()],
                "seed {seed}: stuck"
            );
            return None;
        };

        let index = self.exchanges.iter().position(|exchange| exchange.head.contains(&changed));
        let index = index.unwrap_or_else(|| panic!("seed {seed}: byte {changed} is in no final response's head"));
        let Exchange { request, head, response_end, .. } = &self.exchanges[index];
        let original = String::from_utf8_lossy(&sent[head.clone()]);
        let closing = |line: &str| {
            original.replace(&format!("\n{line}\r"), &format!("\n{:1$}\r", "Connection: close", line.len()))
        };
        let mut expected = sent[..*response_end].to_vec();
        let expected_head = match [KEEP_ALIVE, DATE].into_iter().find(|line| original.contains(&format!("\n{line}\r")))
        {
            Some(line) => closing(line),
            None => original.replacen("HTTP/1.1", "HTTP/1.0", 1),
        };
        expected[head.clone()].copy_from_slice(expected_head.as_bytes());
        assert_eq!(String::from_utf8_lossy(&received), String::from_utf8_lossy(&expected), "seed {seed}");

        // The instance has all of that request, and nothing of the next.
        let next = self.exchanges.get(index + 1).map_or(request.end, |next| next.request.start);
        assert!(delivered.len() >= request.end, "seed {seed}: the last request was cut off");
        assert!(self.requests.received[next..].iter().all(Option::is_none), "seed {seed}: a later request arrived");
        Some(index)
    }
}
