//! A minimal HTTP/1.1 client over std sockets, for threads that run inside a namespace.

use anyhow::{Context, Result, bail};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// A connection that is kept alive between requests.
pub struct Connection {
    reader: BufReader<TcpStream>,
    /// A token to send with every request.
    pub token: Option<String>,
    /// Of the last response, with names in lower case.
    headers: Vec<(String, String)>,
}

pub struct Response {
    pub status: u16,
    pub body: String,
}

impl Connection {
    pub fn open(address: SocketAddr, limit: Duration) -> std::io::Result<Connection> {
        let stream = TcpStream::connect_timeout(&address, limit)?;
        Self::over(stream, limit)
    }

    /// Takes a connected stream.
    pub fn over(stream: TcpStream, limit: Duration) -> std::io::Result<Connection> {
        stream.set_read_timeout(Some(limit))?;
        stream.set_write_timeout(Some(limit))?;
        stream.set_nodelay(true)?;
        Ok(Connection { reader: BufReader::new(stream), token: None, headers: Vec::new() })
    }

    pub fn get(&mut self, path: &str) -> Result<Response> {
        self.request("GET", path, "")
    }

    pub fn request(&mut self, method: &str, path: &str, body: &str) -> Result<Response> {
        let length = body.len();
        let token = self.token.iter().map(|token| format!("X-Nomad-Token: {token}\r\n")).collect::<String>();
        let head = format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n{token}\r\n");
        self.reader.get_mut().write_all(format!("{head}{body}").as_bytes()).context("failed to send the request")?;
        self.response()
    }

    /// A header of the last response, by its name in lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    fn response(&mut self) -> Result<Response> {
        let status_line = self.line()?;
        let status = status_line.split(' ').nth(1).and_then(|code| code.parse().ok());
        let status = status.with_context(|| format!("not a status line: {status_line:?}"))?;
        self.headers.clear();
        loop {
            let line = self.line()?;
            if line.is_empty() {
                break;
            }
            let header = line.split_once(':').map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()));
            self.headers.extend(header);
        }
        let body = match self.header("transfer-encoding") {
            Some("chunked") => self.chunks()?,
            _ => self.body(self.header("content-length").and_then(|length| length.parse().ok()))?,
        };
        Ok(Response { status, body: String::from_utf8_lossy(&body).into_owned() })
    }

    fn chunks(&mut self) -> Result<Vec<u8>> {
        let mut body = Vec::new();
        loop {
            let length = usize::from_str_radix(&self.line()?, 16).context("invalid length of a chunk")?;
            body.extend(self.body(Some(length))?);
            self.line()?;
            if length == 0 {
                return Ok(body);
            }
        }
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        if self.reader.read_line(&mut line).context("failed to read the response")? == 0 {
            bail!("the connection was closed before the response");
        }
        Ok(line.trim_end().to_owned())
    }

    fn body(&mut self, length: Option<usize>) -> Result<Vec<u8>> {
        let mut body = Vec::new();
        match length {
            Some(length) => {
                body.resize(length, 0);
                self.reader.read_exact(&mut body).context("the body ended early")?;
            }
            None => {
                self.reader.read_to_end(&mut body).context("the body ended early")?;
            }
        }
        Ok(body)
    }
}
