//! A registry on loopback whose answers a test can replace.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use test_images::{Blob, Image};

#[derive(Clone, Debug, Default)]
pub struct Call {
    pub is_head: bool,
    /// Where the requested range begins.
    pub offset: usize,
    /// With the query.
    pub target: String,
    pub authorization: String,
    pub body: String,
}

pub enum Answer {
    /// Status, further header lines, body.
    Whole(u16, String, Vec<u8>),
    /// Sends half of the body, and closes the connection.
    Broken,
    /// Sends at most so many bytes of the requested range, and closes the connection.
    Cut(usize),
    /// Sends so many bytes from the beginning, with no `content-length`, and closes the connection.
    WithoutLength(usize),
    /// Sends half of the body, and waits for the client to leave.
    Stalled,
}

type Hook = Arc<dyn Fn(&Call) -> Option<Answer> + Send + Sync>;

#[derive(Default)]
struct State {
    /// By the last part of the path.
    content: BTreeMap<String, Blob>,
    calls: Vec<Call>,
    hook: Option<Hook>,
}

#[derive(Clone)]
pub struct Registry {
    pub host: String,
    state: Arc<Mutex<State>>,
}

pub fn status(status: u16, header: &str) -> Option<Answer> {
    Some(Answer::Whole(status, format!("{header}\r\n").trim_start().to_owned(), Vec::new()))
}

pub fn body(body: impl Into<Vec<u8>>) -> Option<Answer> {
    Some(Answer::Whole(200, String::new(), body.into()))
}

impl Registry {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let registry = Self { host: listener.local_addr().unwrap().to_string(), state: Arc::default() };
        let server = registry.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let server = server.clone();
                // Clients may leave at any time.
                std::thread::spawn(move || server.serve(stream).ok());
            }
        });
        registry
    }

    /// Returns the image's name. Several images are published under an index.
    pub fn publish(&self, tag: &str, images: &[&Image]) -> String {
        let content = &mut self.state.lock().content;
        let tagged = if let [only] = images { only.manifest() } else { Image::index(images) };
        let blobs =
            images.iter().flat_map(|image| [&image.layers[..], &[image.config_blob(), image.manifest()]].concat());
        content.extend(blobs.chain([tagged.clone()]).map(|blob| (blob.digest.clone(), blob)));
        content.insert(tag.to_owned(), tagged);
        format!("{}/team/app:{tag}", self.host)
    }

    /// Lets the hook answer first.
    pub fn intercept(&self, hook: impl Fn(&Call) -> Option<Answer> + Send + Sync + 'static) {
        self.state.lock().hook = Some(Arc::new(hook));
    }

    /// The calls whose target contains the text.
    pub fn calls(&self, text: &str) -> Vec<Call> {
        self.state.lock().calls.iter().filter(|call| call.target.contains(text)).cloned().collect()
    }

    fn serve(&self, mut stream: TcpStream) -> std::io::Result<()> {
        let mut reader = BufReader::new(stream.try_clone()?);
        if reader.fill_buf()?.first() == Some(&0x16) {
            // What Go's server says to a TLS handshake.
            return stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
        }
        let head: Vec<String> =
            reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name)).unwrap_or_default().to_owned();
        let target = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default().to_owned();
        let is_head = head.first().is_some_and(|line| line.starts_with("HEAD "));
        let offset = header("range: bytes=").trim_end_matches('-').parse().unwrap_or(0);
        let mut call = Call { is_head, offset, target, authorization: header("authorization: "), body: String::new() };
        reader.by_ref().take(header("content-length: ").parse().unwrap_or(0)).read_to_string(&mut call.body)?;

        let (hook, blob) = {
            let mut state = self.state.lock();
            state.calls.push(call.clone());
            (state.hook.clone(), state.content.get(call.target.rsplit('/').next().unwrap()).cloned())
        };
        let digest = blob.as_ref().map(|blob| format!("docker-content-digest: {}\r\n", blob.digest));
        let stored = blob.map(|blob| blob.bytes.to_vec());
        let missing = br#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest unknown"}]}"#;
        let answer = hook.and_then(|hook| hook(&call)).or_else(|| Some(Answer::Whole(200, digest?, stored.clone()?)));
        match answer.unwrap_or(Answer::Whole(404, String::new(), missing.to_vec())) {
            Answer::Whole(status, headers, body) => {
                write!(stream, "HTTP/1.1 {status} X\r\n{headers}content-length: {}\r\n\r\n", body.len())?;
                stream.write_all(if is_head { &[] } else { &body })
            }
            Answer::Cut(bytes_max) => {
                let rest = &stored.unwrap()[offset..];
                let status = if offset == 0 { 200 } else { 206 };
                write!(stream, "HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n", rest.len())?;
                stream.write_all(&rest[..rest.len().min(bytes_max)])
            }
            Answer::WithoutLength(bytes) => {
                stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
                stream.write_all(&stored.unwrap()[..bytes])
            }
            partial => {
                let body = stored.unwrap();
                write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", body.len())?;
                stream.write_all(&body[..body.len() / 2])?;
                if matches!(partial, Answer::Stalled) { reader.fill_buf().map(drop) } else { Ok(()) }
            }
        }
    }
}
